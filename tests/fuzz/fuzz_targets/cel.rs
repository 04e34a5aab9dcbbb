#![cfg_attr(not(test), no_main)]

use skiff_api::expressions::admission::{Data, Options, Scope};

// The input contains the expressions of an admission policy, separated by zero bytes. They become
// the variables `v0`, `v1` and so on.
libfuzzer_sys::fuzz_target!(|sources: &str| {
    let mut options = Options { messages: true, ..Options::default() };
    let declare =
        |(index, source)| (format!("v{index}"), options.declare(&format!("v{index}"), source));
    let variables = Vec::from_iter(sources.split('\0').enumerate().map(declare));
    let Some((_, Ok(last))) = variables.last() else { return };
    let object = serde_json::json!({"name": "wéb", "replicas": 3, "items": [{"k": "a"}, null]});
    let data = Data { object: Some(&object), variables: &variables, ..Data::default() };
    let _ = Scope::new(data, skiff_cel::CALL_LIMIT).evaluate(last).map(|value| value.to_json());
});
