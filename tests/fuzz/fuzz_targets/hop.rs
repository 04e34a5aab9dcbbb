#![cfg_attr(not(test), no_main)]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    skiff_gateway_dataplane::fuzzing::hop(data);
});
