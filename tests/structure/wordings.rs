//! Checks that the diagnosis code and the components use shared constants for reasons and messages,
//! so that the diagnosis looks for exactly the texts that the components write.

const REASONS: &str = "api/src/reasons.rs";
const MESSAGES: &str = "api/src/messages.rs";

#[test]
fn the_diagnosis_matches_no_literal_text() {
    let diagnosis = ["diagnosis/src/", "additions/why/", "additions/trace.rs"];
    // This file may match literal text, because it reads the logs of users' applications.
    let exception = "diagnosis/src/trace/container/log.rs";
    let mut found = Vec::new();
    for (path, code) in crate::product_files() {
        if diagnosis.iter().any(|place| path.contains(place)) && path != exception {
            found.extend(
                comparisons_with_literals(&code).iter().map(|text| format!("{path}: {text}")),
            );
        }
    }
    assert!(found.is_empty(), "use {REASONS}, {MESSAGES} or trace/foreign.rs: {found:#?}");
}

#[test]
fn only_a_match_with_a_literal_counts() {
    assert_eq!(
        comparisons_with_literals("event.message\n.contains(\"a\") || reason == \"B\"").len(),
        2
    );
    assert_eq!(
        comparisons_with_literals("match one.reason.as_str() {\n\"A\" => has(&[\"b\"])").len(),
        2
    );
    assert!(
        comparisons_with_literals("message.contains(DENIED) && name.contains(\"a\")").is_empty()
    );
}

#[test]
fn components_spell_no_shared_reason() {
    let components = ["agent/", "controllers/", "gateway/control/", "diagnosis/src/"];
    // `Failed` is allowed because it is also a pod phase. `DeadlineExceeded` is allowed because the
    // pod garbage collector writes it as a literal.
    let exceptions = ["\"Failed\"", "\"DeadlineExceeded\""];
    let home = crate::read_product_code(&crate::repository().join(REASONS));
    let reasons = home.lines().filter_map(|line| line.split_once(" = ")?.1.strip_suffix(';'));
    let reasons = Vec::from_iter(reasons.filter(|reason| !exceptions.contains(reason)));
    assert!(reasons.contains(&"\"Evicted\""));
    for (path, code) in crate::product_files() {
        if components.iter().any(|place| path.starts_with(place)) {
            let copy = reasons.iter().find(|reason| code.contains(**reason));
            assert_eq!(copy, None, "{path}: use {REASONS}");
        }
    }
}

fn comparisons_with_literals(code: &str) -> Vec<String> {
    let code = code.replace(char::is_whitespace, "").replace(".as_str()", "");
    let subjects = ["reason", "message", "answer", "error", "result"];
    let methods = "contains starts_with ends_with strip_prefix find split rsplit split_once";
    let calls = methods.split(' ').map(|method| format!(".{method}("));
    let tests = calls.chain(["==", "!=", "{", ",&["].map(String::from));
    let starts = tests.flat_map(|test| subjects.map(|subject| format!("{subject}{test}")));
    let starts = starts.chain(["has(", "has(&[", ".event("].map(String::from));
    starts.filter(|start| code.contains(&format!("{start}\""))).collect()
}
