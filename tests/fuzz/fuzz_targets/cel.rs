#![no_main]

use skiff_cel::{ANY, Budget, Env, OBJECT_LIMIT, Type, Value};

// An expression of an admission policy.
libfuzzer_sys::fuzz_target!(|source: &str| {
    let env = Env::new().with_variable("object", Type::Dyn).with_messages();
    let Ok(program) = env.compile(source) else { return };
    let object = serde_json::json!({"name": "wéb", "replicas": 3, "items": [{"k": "a"}, null]});
    if let Ok(value) =
        program.evaluate(&[Value::json(&object, &ANY)], &mut Budget::new(OBJECT_LIMIT))
    {
        let _ = value.to_json();
    }
});
