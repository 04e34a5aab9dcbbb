//! Runs the commands of `examples/mesh/README.md` on a lab of two nodes.
//!
//! Each command in a `console` block must succeed. If the README shows output lines below a
//! command, the test repeats the command until it prints all those lines. In the shown output, `…`
//! stands for any text.

use std::process::Command;
use std::time::Duration;

use skiff_tests::{Lab, eventually, repository, run, skiffctl, step};

const LIMIT: Duration = Duration::from_secs(60);
const CLIENT_SHELL_FUNCTIONS: &str = r#"kubectl() { command kubectl --cache-dir "$CACHE" "$@"; }
    skiffctl() { "$SKIFFCTL" "$@"; }"#;

#[test]
fn every_command_prints_what_the_readme_shows() {
    let directory = repository().join("examples/mesh");
    let readme = std::fs::read_to_string(directory.join("README.md")).unwrap();
    let blocks = readme.split("```").filter_map(|block| block.strip_prefix("console"));
    let steps: Vec<&str> = blocks.flat_map(|block| block.split("\n$ ").skip(1)).collect();
    for file in std::fs::read_dir(&directory).unwrap() {
        let name = file.unwrap().file_name().into_string().unwrap();
        assert!(name == "README.md" || steps.concat().contains(&name), "no step uses {name}");
    }

    let lab = Lab::up(2);
    let cache = tempfile::tempdir().unwrap();
    let shell = |line: &str| {
        let mut shell = Command::new("sh");
        shell.arg("-c").arg(format!("{CLIENT_SHELL_FUNCTIONS}\n{line}")).current_dir(&directory);
        shell.env("KUBECONFIG", lab.kubeconfig()).env("CACHE", cache.path());
        shell.env("SKIFFCTL", skiffctl(&lab.kubeconfig(), &[]).get_program());
        run(shell, None)
    };
    for text in steps {
        let (command, shown) = text.split_once('\n').unwrap_or((text, ""));
        step(command);
        if shown.is_empty() {
            shell(command).ok();
            continue;
        }
        eventually(command, LIMIT, || {
            let output = shell(command).result()?;
            let is_printed = |pattern: &str| output.lines().any(|line| line_matches(pattern, line));
            match shown.lines().find(|&pattern| !is_printed(pattern)) {
                Some(line) => Err(format!("no line {line:?} in:\n{output}")),
                None => Ok(()),
            }
        });
    }
}

/// Returns true if `line` matches `pattern`, in which `…` stands for any text. The number of spaces
/// between words does not matter.
pub(crate) fn line_matches(pattern: &str, line: &str) -> bool {
    // `^` and `$` force the pattern to match from the start of the line to its end.
    let normalize = |text: &str| format!("^{}$", Vec::from_iter(text.split_whitespace()).join(" "));
    let pattern = normalize(pattern);
    let line = normalize(line);

    // Find the fixed parts of the pattern in the line, one after another.
    let mut remaining = line.as_str();
    for part in pattern.split('…') {
        let Some((_, after_part)) = remaining.split_once(part) else {
            return false;
        };
        remaining = after_part;
    }
    true
}
