//! Checks that the functions that the code tour mentions still exist.

use std::fs;

#[test]
fn each_step_of_the_first_pass_names_an_existing_function() {
    let root = crate::repository();
    let tour = fs::read_to_string(root.join("docs/contributing/code-tour.md")).unwrap();
    let is_step = |line: &&str| line.starts_with("| ") && line.contains("` in [");
    let steps: Vec<&str> = tour.lines().filter(is_step).collect();
    assert!(steps.len() >= 10, "the table of the first pass was not found: {steps:?}");

    for step in steps {
        let function = step.split('`').nth(1).unwrap();
        let file = step.split("](../../").nth(1).unwrap().split(')').next().unwrap();
        let code = fs::read_to_string(root.join(file)).unwrap();
        let exists = ["(", "<"].iter().any(|next| code.contains(&format!("fn {function}{next}")));
        assert!(exists, "{file} has no function {function}");
    }
}
