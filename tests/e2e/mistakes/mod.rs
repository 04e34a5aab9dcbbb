//! Tests that Skiff's diagnosis finds the cause and the remedy of common mistakes. The mistakes
//! come from public questions and troubleshooting guides.
//!
//! Each YAML file in this directory maps names to a [`Case`]. The manifests reproduce what their
//! sources describe, and the expectations are model-labelled.
//!
//! A trace leaves out each log or report that a node does not send within 0.7 s. So this test needs
//! a machine that is not overloaded, and `scripts/run-tests` runs it alone.
//!
//! `MISTAKES=a,b` selects the cases whose name or file name contains one of these words.
//! `MISTAKES_DIR` specifies another directory of cases. `MISTAKES_KUBECONFIG` specifies a running
//! cluster to use instead of a new lab.

mod case;

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use skiff_tests::{Lab, docker, eventually, repository, run, skiffctl, words};

use case::Case;

/// The longest wait in a case. A new route may first have to wait half a minute for a gateway that
/// is stopping, and then for the start of the next gateway.
const LIMIT: Duration = Duration::from_secs(120);
/// The number of cases that run in parallel.
const PARALLEL_CASES: usize = 8;
/// The pause after a failed attempt. It leaves CPU time for the cluster.
const RETRY_DELAY: Duration = Duration::from_millis(400);

#[test]
fn each_gets_its_cause_and_remedy() {
    let registry = TcpListener::bind("127.0.0.1:0").unwrap();
    let cases = Mutex::new(load_cases(&registry.local_addr().unwrap().to_string()));
    crate::observe::fake_server(registry, "404 Not Found");
    let mut lab = None;
    let kubeconfig = std::env::var_os("MISTAKES_KUBECONFIG")
        .map_or_else(|| lab.insert(Lab::up(2)).kubeconfig(), PathBuf::from);
    let next = || cases.lock().unwrap().pop_first();
    let failed = Mutex::new(Vec::new());
    let diagnoses = Mutex::new(Vec::new());
    let work = || {
        while let Some((name, case)) = next() {
            let begun = Instant::now();
            match std::panic::catch_unwind(|| run_case(&kubeconfig, &name, &case)) {
                Ok(diagnosis) => {
                    let title = format!("{name} after {:.0?} {}", begun.elapsed(), case.source);
                    diagnoses.lock().unwrap().push(format!("{title}\n{diagnosis}"));
                }
                Err(_) => failed.lock().unwrap().push(name.clone()),
            }
            run(skiffctl(&kubeconfig, &["delete", "namespace", &name, "--wait=false"]), None);
            for line in &case.finally {
                run(skiffctl(&kubeconfig, &words(line)), None);
            }
            for line in &case.then {
                if let ["docker", "tag", _, tag] = words(line)[..] {
                    docker(&["rmi", tag]);
                }
            }
        }
    };
    std::thread::scope(|scope| (0..PARALLEL_CASES).for_each(|_| drop(scope.spawn(work))));
    assert_eq!(*failed.lock().unwrap(), [""; 0], "these cases failed");
    // The right diagnoses come last, so that they cannot bury a failure.
    println!("{}", diagnoses.lock().unwrap().join("\n"));
}

fn load_cases(registry: &str) -> BTreeMap<String, Case> {
    let directory = std::env::var_os("MISTAKES_DIR")
        .map_or_else(|| repository().join("tests/e2e/mistakes"), PathBuf::from);
    let wanted = std::env::var("MISTAKES").unwrap_or_default();
    let mut all = BTreeMap::new();
    for entry in std::fs::read_dir(directory).unwrap().map(Result::unwrap) {
        let file = entry.file_name().into_string().unwrap();
        if !file.ends_with(".yaml") {
            continue;
        }
        let text = std::fs::read_to_string(entry.path()).unwrap().replace("REGISTRY", registry);
        let cases: BTreeMap<String, Case> = serde_yaml::from_str(&text).expect(&file);
        for (name, case) in cases {
            if wanted.split(',').any(|word| file.contains(word) || name.contains(word)) {
                assert!(all.insert(name.clone(), case).is_none(), "two cases are named {name}");
            }
        }
    }
    assert!(!all.is_empty(), "no case matches {wanted}");
    all
}

/// Waits for the expected diagnosis, and returns it.
fn run_case(kubeconfig: &Path, name: &str, case: &Case) -> String {
    let call = |line: &str, input: Option<&str>| {
        if let ["docker", arguments @ ..] = &words(line)[..] {
            return docker(arguments);
        }
        let scope = if line.contains(" -n ") { vec![] } else { vec!["-n", name] };
        run(skiffctl(kubeconfig, &[scope, words(line)].concat()), input)
    };
    let retry = |attempt: &dyn Fn() -> Result<String, String>| {
        eventually(name, LIMIT, || attempt().inspect_err(|_| std::thread::sleep(RETRY_DELAY)))
    };
    retry(&|| call(&format!("create namespace {name}"), None).result());
    // This command is retried, because pods are rejected until the namespace has its default
    // ServiceAccount and its quotas have a status.
    retry(&|| call("apply -f -", Some(&case.manifest())).result());
    for line in &case.then {
        retry(&|| call(line, None).result());
    }
    retry(&|| case.check_diagnosis(&call(case.diagnosis_command(), None)))
}
