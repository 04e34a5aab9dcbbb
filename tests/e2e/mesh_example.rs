//! Follows `examples/mesh/README.md` on a lab of two nodes.
//!
//! Each command of a `console` block must succeed. One with lines below it is repeated until it
//! prints them all; `…` stands for any text.

use std::process::Command;
use std::time::Duration;

use skiff_tests::{Lab, eventually, repository, run, skiffctl, step};

const LIMIT: Duration = Duration::from_secs(60);
const CLIENTS: &str = r#"kubectl() { command kubectl --cache-dir "$CACHE" "$@"; }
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
        shell.arg("-c").arg(format!("{CLIENTS}\n{line}")).current_dir(&directory);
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
            let said = shell(command).result()?;
            let missing = shown.lines().find(|shown| !said.lines().any(|it| fits(shown, it)));
            missing.map_or(Ok(()), |line| Err(format!("no line {line:?} in:\n{said}")))
        });
    }
}

/// Compares two lines, whatever the widths of their columns.
pub(crate) fn fits(shown: &str, said: &str) -> bool {
    let [shown, said] = [shown, said]
        .map(|line| format!("^{}$", Vec::from_iter(line.split_whitespace()).join(" ")));
    shown.split('…').try_fold(said.as_str(), |rest, part| Some(rest.split_once(part)?.1)).is_some()
}
