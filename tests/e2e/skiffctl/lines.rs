//! Compares the effects of `skiffctl` and `kubectl`. Each client runs the commands in `lines.txt`
//! against its own master. The test then compares the exit codes and the changes in the cluster.

use std::path::Path;
use std::process::Command;

use serde::Deserialize;
use serde_json::Value;
use skiff_tests::{Kubectl, Master, Output, kubectl_in, repository, run, skiffctl};

use super::world::{Changes, ResettableCluster, normalize_object};

/// The minor version of the oldest `kubectl` whose behaviour `skiffctl` follows.
const REFERENCE_KUBECTL_MINOR: u32 = 32;

struct CommandRow {
    expected: &'static str,
    /// Whether `kubectl` also runs the command, and must have the same outcome as `skiffctl`.
    compared: bool,
    line: &'static str,
}

#[derive(Debug)]
struct Outcome {
    output: Output,
    changes: Changes,
}

#[test]
fn both_clients_leave_the_same_cluster() {
    let rows = parse_rows();
    // Starting `kubectl` takes most of the time, so the two halves of the table run in parallel.
    let (first, second) = rows.split_at(rows.len() / 2);
    let wrong = std::thread::scope(|scope| {
        let second = scope.spawn(|| compare_clients(second));
        compare_clients(first) + &second.join().unwrap()
    });
    assert!(wrong.is_empty(), "{wrong}");
}

/// Runs the rows with both clients, and returns a description of each row that has a wrong outcome.
fn compare_clients(rows: &[CommandRow]) -> String {
    let (ours, theirs) = std::thread::scope(|scope| {
        let theirs = scope.spawn(|| run_rows(rows.iter().filter(|row| row.compared), kubectl_in));
        (run_rows(rows.iter(), skiffctl), theirs.join().unwrap())
    });
    let is_reference = Kubectl::machines().minor() >= REFERENCE_KUBECTL_MINOR;
    let mut theirs = theirs.iter();
    let mut wrong = String::new();
    for (row, ours) in rows.iter().zip(&ours) {
        let theirs = row.compared.then(|| theirs.next().unwrap());
        let agree = theirs.is_none_or(|theirs| outcomes_agree(row, ours, theirs));
        if !is_expected(row, ours) || (is_reference && !agree) {
            let CommandRow { expected, line, .. } = row;
            wrong += &format!("{expected} {line}\nskiffctl: {ours}\n");
            wrong += &theirs.map_or("\n".into(), |theirs| format!("kubectl:  {theirs}\n\n"));
        } else if !agree {
            println!("kubectl before 1.{REFERENCE_KUBECTL_MINOR} differs: {}", row.line);
        }
    }
    wrong
}

fn parse_rows() -> Vec<CommandRow> {
    let lines = include_str!("lines.txt").lines().filter_map(|line| line.split_once(' '));
    lines
        .filter(|(mark, _)| !["#", "listed"].contains(mark))
        .map(|(mark, line)| CommandRow {
            expected: mark.trim_end_matches('!'),
            compared: !mark.ends_with('!'),
            line: line.trim(),
        })
        .collect()
}

/// Starts a master and runs each row with `client`. The changes of a row are undone, so that every
/// row starts from the same state.
fn run_rows<'a>(
    rows: impl Iterator<Item = &'a CommandRow>,
    client: fn(&Path, &[&str]) -> Command,
) -> Vec<Outcome> {
    let master = Master::up();
    let mut world = ResettableCluster::new(&master);
    let client = client(&master.kubeconfig(), &[]);
    let words = std::iter::once(client.get_program()).chain(client.get_args());
    let words: Vec<String> = words.map(|word| format!("'{}'", word.display())).collect();
    let outcome = |row: &CommandRow| {
        let scratch = tempfile::tempdir().unwrap();
        let mut shell = Command::new("sh");
        shell.current_dir(repository().join("tests/e2e/skiffctl/files"));
        shell.env("KUBECONFIG", master.kubeconfig()).env("CLIENT", words.join(" "));
        shell.env("T", scratch.path()).env("HOME", master.directory());
        shell.args(["-c", &format!(". ./functions.sh; {}", row.line)]);
        Outcome { output: run(shell, None), changes: world.undo_changes() }
    };
    rows.map(outcome).collect()
}

fn is_expected(row: &CommandRow, Outcome { output, changes }: &Outcome) -> bool {
    match row.expected {
        "changes" => output.code == 0 && !changes.is_empty(),
        "keeps" | "prints" | "builds" => output.code == 0 && changes.is_empty(),
        "fails" => output.code == 1 && changes.is_empty(),
        "stops" => output.code == 1 && !changes.is_empty(),
        other => panic!("unknown mark {other:?}"),
    }
}

fn outcomes_agree(row: &CommandRow, ours: &Outcome, theirs: &Outcome) -> bool {
    let [our_words, their_words] =
        [ours, theirs].map(|outcome| outcome.output.stdout.split_whitespace());
    (ours.output.code, &ours.changes) == (theirs.output.code, &theirs.changes)
        && match row.expected {
            "prints" => our_words.eq(their_words),
            "builds" => printed_objects(&ours.output) == printed_objects(&theirs.output),
            _ => true,
        }
}

/// Parses the YAML objects that a client printed, and normalizes them for comparison.
fn printed_objects(output: &Output) -> Vec<Value> {
    let documents = serde_yaml::Deserializer::from_str(&output.stdout);
    documents.map(|document| normalize_object(&Value::deserialize(document).unwrap())).collect()
}

impl std::fmt::Display for Outcome {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Output { code, stdout, stderr, .. } = &self.output;
        write!(formatter, "exit {code} {stdout:?} {stderr:?} {}", serde_json::json!(self.changes))
    }
}
