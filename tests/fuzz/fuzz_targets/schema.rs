#![cfg_attr(not(test), no_main)]

use serde_json::{Value, from_slice};
use skiff_api::custom::rules::Rules;
use skiff_api::custom::schema::Schema;
use skiff_api::custom::{default, prune, validate::validate};

// The input is a JSON list of two items: the schema of a CRD, and a custom resource.
libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let Ok([schema, old]) = from_slice::<[Value; 2]>(data) else { return };
    let rules = Rules::new(&schema);
    let schema = Schema::read(&schema);
    let mut new = old.clone();
    prune(&mut new, &schema);
    default(&mut new, &schema);
    validate(&new, None, &schema, "");
    validate(&new, Some(&old), &schema, "");
    if let Some(rules) = rules {
        rules.check(&new, Some(&old));
    }
});
