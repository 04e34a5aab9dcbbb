//! Tests the manual by running the commands in the README and in the tutorial. Each page runs
//! in a separate network namespace.
//!
//! The test reads a page by these rules:
//! - Each line of an `sh` block is one command, which includes its here-document. The command runs
//!   once and must succeed.
//! - A `text` block shows lines that the preceding command prints. Such a command must not change
//!   anything, because the test repeats it until it prints those lines.
//! - If a command's comment ends in `fails`, the command must exit with code 1.
//! - If a command's comment ends in `until Ctrl-C`, the command keeps running in the background.
//!
//! The test does not touch the machine's real installation and clusters. Environment variables make
//! Skiff use a temporary directory. In each command, `/var/lib/` and `$PWD/target/` are replaced by
//! paths inside that directory.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use skiff_test_needs::netns::Namespace;
use skiff_tests::{Background, eventually, need_root, read_back, repository, run, skiff, step};
use tempfile::TempDir;

use crate::mesh_example::line_matches;

const LIMIT: Duration = Duration::from_secs(90);

/// A script that sets the initial environment variables of the simulated reader's shell. The test
/// also sets `SKIFF`, which makes `make demo` and `make install` use the binary under test.
const INITIAL_VARIABLES: &str = r#"unset "${!SKIFF_@}" MAKEFLAGS
    export PATH=${SKIFF%/*}:$PATH KUBECONFIG=$DESTDIR/none KUBECACHEDIR=$DESTDIR/cache no_proxy='*'
    export SKIFF_DATA_DIR=$DESTDIR/var/lib/skiff SKIFF_LAB_DIR=$DESTDIR/var/lib/skiff-lab
    export SKIFF_LEARN_DIR=$DESTDIR/var/lib/skiff-learn
"#;

#[test]
fn the_readme_runs_as_written() {
    run_page_commands("README.md");
}

#[test]
fn the_first_lesson_runs_as_written() {
    run_page_commands("docs/start/first-lesson.md");
}

#[test]
fn make_down_erases_only_what_the_demo_alone_has_run() {
    let mut reader = ReaderMachine::new();
    for (command, shown) in [
        ("make demo", ""),
        ("export PATH=$PWD/target/demo:$PATH", ""),
        ("skiff down", ""),
        ("skiff up # until Ctrl-C", ""),
        ("make down && test ! -e /var/lib/skiff", ""),
        ("make demo install", ""),
        ("skiff down", ""),
        ("skiff up # until Ctrl-C", ""),
        ("! make down", "error: …/usr/local/bin/skiff has run the cluster in …"),
        ("kubectl --kubeconfig /var/lib/skiff/admin.kubeconfig get deployment redis", ""),
        ("skiff down", ""),
        ("! make down && test -e /var/lib/skiff/store/FORMAT", ""),
    ] {
        step(command);
        reader.enter_command(command, shown);
    }
}

#[test]
fn the_demo_explains_a_failed_rollout_and_shows_the_machines_problems() {
    let mut reader = ReaderMachine::new();
    let taint = "kubectl taint nodes --all broken=true:NoSchedule";
    let chain = "chain forward { type filter hook forward priority 0; policy drop; }";
    let kill_switch = format!("nft 'table inet acme-vpn {{ {chain}; }}'");
    let explanation = "error: the rollout of deployment/redis has failed: …\n\
                       …looking for the cause: skiffctl trace deployment/redis\n\
                       …→ …broken…\n\
                       …firewall …kill switch…";
    for (command, shown) in [
        ("make demo", ""),
        ("export PATH=$PWD/target/demo:$PATH KUBECONFIG=/var/lib/skiff/admin.kubeconfig", ""),
        ("kubectl delete -f examples/guestbook/", ""),
        (taint, ""),
        (&kill_switch, ""),
        ("! SKIFF_DEMO_SECONDS=2 make demo", explanation),
    ] {
        step(command);
        reader.enter_command(command, shown);
    }
}

fn run_page_commands(page: &str) {
    let steps = parse_commands(&std::fs::read_to_string(repository().join(page)).unwrap());
    assert!(steps.len() > 10, "{page} has only {} commands", steps.len());
    let mut reader = ReaderMachine::new();
    // Skip `make test`, because that command would run this test again.
    let runnable = steps.iter().filter(|page_step| !page_step.command.starts_with("make test"));
    for CommandWithOutput { command, shown } in runnable {
        step(command);
        reader.enter_command(command, shown);
    }
    assert!(reader.kubeconfigs().iter().all(|file| !file.exists()), "{page} leaves a cluster");
}

struct CommandWithOutput {
    command: String,
    /// The output lines that the page shows below the command. Empty if the page shows none.
    shown: String,
}

fn parse_commands(page: &str) -> Vec<CommandWithOutput> {
    let mut steps: Vec<CommandWithOutput> = Vec::new();
    for block in page.split("```").skip(1).step_by(2) {
        match block.split_once('\n').unwrap() {
            ("sh", mut remaining) => {
                while let Some(line) = remaining.lines().next() {
                    let end = if line.ends_with("<<'EOF'") { "\nEOF\n" } else { "\n" };
                    let (command, after) =
                        remaining.split_at(remaining.find(end).unwrap() + end.len());
                    steps.push(CommandWithOutput {
                        command: command.trim_end().into(),
                        shown: String::new(),
                    });
                    remaining = after;
                }
            }
            ("text", shown) => steps.last_mut().unwrap().shown.push_str(shown),
            // Skip these blocks. A `console` block needs a privileged container, so
            // `tests/vm/test_container.py` runs it.
            ("yaml" | "console", _) => {}
            (language, _) => panic!("a block of {language:?} would not be tested"),
        }
    }
    steps
}

/// Turns a line of sample output into a pattern. The wildcard `…` replaces the parts that vary
/// between runs: generated names, addresses, counts and ages. A wildcard is also added before each
/// `✓` of a trace, because the pages omit the time that is printed there.
fn to_wildcard_pattern(line: &str) -> String {
    const STEMS: [&str; 6] = ["flask-app-", "redis-", "web-", "10.244.", "hash=", "value="];
    let words = line.split_whitespace().map(|word| {
        let is_age = word.strip_suffix('s').is_some_and(|number| number.parse::<u32>().is_ok());
        match STEMS.iter().find_map(|stem| Some((word.split_once(stem)?.0, stem))) {
            Some((start, stem)) => format!("{start}{stem}…"),
            None if is_age => "…".to_owned(),
            None => word.replace('✓', "…✓"),
        }
    });
    Vec::from_iter(words).join(" ")
}

/// The simulated machine and shell of a person who follows the manual.
struct ReaderMachine {
    running: Vec<Background>,
    network: Namespace,
    root: TempDir,
}

impl ReaderMachine {
    fn new() -> Self {
        need_root();
        let root = tempfile::Builder::new().prefix("skiff-manual-").tempdir().unwrap();
        std::fs::write(root.path().join("variables"), INITIAL_VARIABLES).unwrap();
        let network = Namespace::new();
        network.ip("link add eth0 up type veth peer name end0");
        network.ip("link set end0 up");
        network.ip("address add 192.0.2.10/24 dev eth0");
        network.ip("route add default dev eth0");
        Self { running: Vec::new(), network, root }
    }

    fn enter_command(&mut self, command: &str, shown: &str) {
        if command.starts_with("skiff ") && command.contains(" down") {
            for kubeconfig in self.kubeconfigs() {
                read_back(&kubeconfig, Some(&self.network.name)).unwrap();
            }
        }
        if command.ends_with("until Ctrl-C") {
            let program = Background::start(self.shell_command(command), b'\n');
            // Wait for the first line of output, which the command prints when it is ready.
            program.read();
            self.running.push(program);
        } else if command.starts_with("export ") {
            run(
                self.shell_command(&format!("{command}\nexport -p >>\"$DESTDIR/variables\"")),
                None,
            )
            .ok();
        } else if shown.is_empty() {
            self.run_and_check_output(command, shown)
                .unwrap_or_else(|error| panic!("{command}: {error}"));
        } else {
            eventually(command, LIMIT, || self.run_and_check_output(command, shown));
        }
    }

    fn run_and_check_output(&self, command: &str, shown: &str) -> Result<(), String> {
        let output = run(self.shell_command(command), None);
        let printed = output.stdout + &output.stderr;
        if output.code != i32::from(command.ends_with(" fails")) {
            return Err(format!("exit code {} after:\n{printed}", output.code));
        }
        let mut unused: Vec<&str> = printed.lines().collect();
        for line in shown.lines() {
            let pattern = to_wildcard_pattern(line);
            let Some(index) = unused.iter().position(|candidate| line_matches(&pattern, candidate))
            else {
                return Err(format!("no line {line:?} in:\n{printed}"));
            };
            unused.remove(index);
        }
        Ok(())
    }

    fn shell_command(&self, command: &str) -> Command {
        let command = command.replace("/var/lib/", "$DESTDIR/var/lib/");
        let command = command.replace("$PWD/target/", "$DESTDIR/target/");
        let mut shell = Command::new("nsenter");
        shell.arg(format!("--net=/run/netns/{}", self.network.name)).args(["bash", "-ec"]);
        shell.arg(format!(". \"$DESTDIR/variables\"\n{command}")).current_dir(repository());
        shell.env("DESTDIR", self.root.path()).env("SKIFF", skiff(&[]).get_program());
        shell
    }

    fn kubeconfigs(&self) -> [PathBuf; 2] {
        ["skiff", "skiff-lab"]
            .map(|name| self.root.path().join(format!("var/lib/{name}/admin.kubeconfig")))
    }
}

impl Drop for ReaderMachine {
    fn drop(&mut self) {
        for command in ["skiff down --purge", "skiff lab down"] {
            self.run_and_check_output(command, "")
                .unwrap_or_else(|error| eprintln!("clean-up failed: {error}"));
        }
    }
}
