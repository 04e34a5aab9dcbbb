#![cfg_attr(not(test), no_main)]

libfuzzer_sys::fuzz_target!(|data: &str| skiff_apiserver::fuzzing::request(data));
