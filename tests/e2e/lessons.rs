//! Tests `skiff learn` with every built-in lesson, and with the example lesson that
//! `docs/teach/lessons.md` shows to teachers.

use std::process::Command;
use std::sync::Mutex;
use std::{env, fs};

use skiff_tests::{Output, need_root, repository, run, skiff, step};

/// A temporary directory in which a test runs `skiff learn`. Dropping this value stops the lesson
/// and removes its lab.
struct LearnerDirectory(tempfile::TempDir);

impl LearnerDirectory {
    fn new() -> Self {
        need_root();
        Self(tempfile::tempdir().unwrap())
    }

    fn learn_command(&self, line: &str) -> Command {
        let mut command = skiff(&["learn"]);
        command.args(line.split_whitespace()).current_dir(self.0.path());
        command.env("SKIFF_LEARN_DIR", "learn");
        // Set invalid values, to check that a lesson ignores the variables that configure the
        // user's cluster.
        command.envs(["KUBECONFIG", "SKIFF_LAB_DIR", "SKIFF_CONFIG"].map(|name| (name, "own")));
        command.env("HELM_KUBECONTEXT", "own");
        let mut path = vec![repository().join("target/helm")];
        path.extend(env::split_paths(&env::var_os("PATH").unwrap()));
        command.env("PATH", env::join_paths(path).unwrap());
        command
    }

    fn run_learn(&self, line: &str) -> Output {
        run(self.learn_command(line), None)
    }
}

impl Drop for LearnerDirectory {
    fn drop(&mut self) {
        self.run_learn("stop");
    }
}

#[test]
fn each_check_fails_before_the_solution_and_passes_after_it() {
    let folders = fs::read_dir(repository().join("lessons")).unwrap().flatten();
    let count = folders.filter(|entry| entry.path().is_dir()).count();
    assert!(count >= 29);
    run(Command::new(repository().join("scripts/fetch-helm")), None).ok();
    let numbers = Mutex::new(1..=count);
    let next_lesson = || numbers.lock().unwrap().next();
    // Test two lessons in parallel, because a lesson spends most of its time waiting.
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                let learner = LearnerDirectory::new();
                while let Some(number) = next_lesson() {
                    step(&learner.run_learn(&format!("test {number}")).ok());
                }
            });
        }
    });
}

#[test]
fn a_learner_goes_through_a_teachers_lesson() {
    let learner = LearnerDirectory::new();
    let learn = |line| learner.run_learn(line);
    let folder = learner.0.path().join("scale");
    fs::create_dir(&folder).unwrap();
    let manual = fs::read_to_string(repository().join("docs/teach/lessons.md")).unwrap();
    for example in manual.split("\n`scale/").skip(1) {
        let name = example.split('`').next().unwrap();
        let (_language, text) = example.split("```").nth(1).unwrap().split_once('\n').unwrap();
        fs::write(folder.join(name), format!("\u{feff}{}", text.replace('\n', "\r\n"))).unwrap();
    }

    assert!(learn("check").refused().contains("no lesson is running"));
    assert!(learn("start ./scale --dir .").refused().contains("did not make"));
    assert!(learn("start ./scale").ok().contains("Run three replicas"));
    // Starting the Helm lesson without Helm fails. The commands after that show that the failure
    // did not stop the running lesson.
    let mut without_helm = learner.learn_command("start helm");
    without_helm.env("PATH", "/nonexistent");
    assert!(run(without_helm, None).refused().contains("https://helm.sh/"));
    assert!(learn("hint").ok().contains("scale --help"));
    assert!(learn("solution --apply").ok().contains("created the difference"));
    assert!(learn("list .").ok().contains("[solution applied]"));

    step("after a reset, the learner solves it");
    learn("reset").ok();
    let unsolved = learn("check");
    unsolved.refused();
    assert!(unsolved.stdout.contains("✗ web has three ready pods"));
    learn("shell -- skiffctl scale deployment web --replicas=3").ok();
    learn("shell -- skiffctl config set-context --current --namespace=kube-system").ok();
    assert!(learn("start ./scale").ok().contains("running already"));
    learn("check --wait 60").ok();
    learn("stop").ok();
    assert!(learn("list .").ok().contains("[solved]"));

    step("the teacher's test finds a check that always passes");
    fs::write(folder.join("check.sh"), "touch \"$FILES/tested\"").unwrap();
    let tested = learn("test ./scale");
    tested.refused();
    assert!(tested.stdout.contains("the check passes at the start"));
    assert!(!learner.0.path().join("learn/work/scale/tested").exists());

    // Pass no Docker socket, so that the purge keeps the host's images. Other tests need those
    // images.
    learn("stop --purge --docker-socket none").ok();
    assert!(!learner.0.path().join("learn").exists());
}
