//! Tests which errors a trace recognizes in container logs, and which steps get an excerpt of a
//! log.

use serde_json::json;

use super::tests::put_object;
use super::workload_tests::{last_step_of_pod_trace, put_pod};
use super::{Answers, Diagnosis, Scope, Stage, State, Step, Trace};
use crate::cluster::{Cluster, Key};
use crate::kind::Kind;

/// Pairs of a log line and a phrase that the trace's message or advice must contain for that line.
const LOG_LINE_CASES: &[(&str, &str)] = &[
    ("wget: bad address 'db:80'", "host db,"),
    ("nslookup: can't resolve 'db'", "host db,"),
    ("** server can't find db.n.svc.cluster.local: NXDOMAIN", "host db,"),
    ("wget: unable to resolve host address ‘db’", "host db,"),
    ("curl: (6) Could not resolve host: db", "host db,"),
    ("Failed to resolve 'db' ([Errno -2] Name or service not known)", "host db,"),
    ("java.net.UnknownHostException: db", "host db,"),
    ("[emerg] host not found in upstream \"db:80\"", "host db,"),
    ("Error -3 connecting to db:6379.", "host db,"),
    ("Temporary failure in name resolution", "does not resolve"),
    ("Error: Could not find or load main class App", "workingDir"),
    ("Error: Unable to access jarfile app.jar", "workingDir"),
    ("ls: unrecognized option '--x'", "two items"),
    ("sleep: invalid option -- x", "two items"),
    ("sh: Illegal option -o pipefail", "two items"),
    ("Error: unknown flag: --x", "two items"),
    ("error: unknown option '--x'", "two items"),
    ("error: unrecognized arguments: --x", "two items"),
    ("flag provided but not defined: -x", "two items"),
    ("java.lang.OutOfMemoryError: Java heap space", "heap size"),
    ("JavaScript heap out of memory", "heap size"),
    ("It contains a lost+found directory", "subdirectory"),
    ("initdb: directory exists but is not empty", "subdirectory"),
    ("write: No space left on device", "Enlarge"),
    ("EOFError: EOF when reading a line", "stdin"),
    ("the input device is not a TTY", "stdin"),
    ("sh: syntax error: unexpected end of file", "syntax error"),
    ("SyntaxError: invalid syntax", "syntaxerror"),
    ("SSL: certificate verify failed", "verify failed"),
    ("x509: certificate signed by unknown authority", "unknown authority"),
    ("Error: listen EADDRINUSE", "already in use"),
    ("bind: Address in use", "already in use"),
    ("exec /app: exec format error", "architecture"),
    ("Error: Cannot find module '/data/app.js'", "hides what the image has"),
    ("sh: /data/run: not found", "hides what the image has"),
    ("open /dataa/x: no such file or directory", "but its volume is at /data"),
    ("open /database: no such file or directory", "volumes are mounted at /data"),
    ("GET https://host/feed?token=swordfish: no such file", "no such file"),
    ("open /feed?token=swordfish: permission denied", "where the program writes."),
    ("open /swordfish@host/a: permission denied", "where the program writes."),
    ("12:30:45 bind() to 0.0.0.0:443 failed (13: Permission denied)", "from 443 to"),
    ("open /srv/a.txt: no such file or directory", "volumes are mounted at /data"),
    ("listen tcp :80: bind: permission denied", "from 80 to a port above 1023"),
    ("listen unix /data/a.sock: bind: permission denied", "fsGroup"),
    ("mkdir /data/a: permission denied", "fsGroup"),
    ("chown: Operation not permitted", "capabilities"),
    ("connect ECONNREFUSED 127.0.0.1:5432", "the pod itself"),
    ("connect: connection refused", "why connect"),
    ("connect: Connection timed out", "why connect"),
    ("wget: download timed out", "why connect"),
    ("dial tcp 192.0.2.1:80: i/o timeout", "why connect"),
    ("run.sh: NAME: unbound variable", "asks for a variable"),
    ("You must specify POSTGRES_PASSWORD", "asks for a variable"),
    ("EISDIR: illegal operation", "is a directory"),
    ("Access denied for user 'root'", "login failed"),
    ("WRONGPASS invalid username-password pair", "login failed"),
    ("NOAUTH Authentication required.", "login failed"),
    ("İİ\0 bad address ‘İ\u{202e}’", "does not resolve"),
    ("can't find config", "Read the container's log"),
    ("failed to resolve dependency", "Read the container's log"),
    ("tcp:// / ‘", "Read the container's log"),
];

fn cluster_with_pod(has_crashed: bool) -> Cluster {
    let container = json!({
        "securityContext": {"runAsUser": 1000},
        "volumeMounts": [{"name": "data", "mountPath": "/data"}],
    });
    let mut cluster = Cluster::default();
    put_pod(&mut cluster, container, has_crashed);
    cluster
}

#[test]
fn each_error_gets_its_finding_without_a_quote() {
    let cluster = cluster_with_pod(true);
    for (line, expected) in LOG_LINE_CASES {
        let step =
            format!("{:?}", last_step_of_pod_trace(&cluster, 1, &format!("{line} swordfish\r\n")));
        assert!(step.contains(expected) && !step.contains("swordfish"), "{line}: {step}");
    }
}

#[test]
fn a_line_may_be_cut_anywhere() {
    let cluster = cluster_with_pod(true);
    for (line, _) in LOG_LINE_CASES {
        for (end, _) in line.char_indices() {
            assert_eq!(last_step_of_pod_trace(&cluster, 1, &line[..end]).state, State::Failed);
        }
    }
}

#[test]
fn a_server_that_denies_its_clients_is_healthy() {
    for (line, state) in [
        ("ERROR: permission denied for table users", State::Done),
        ("ERROR: permission denied to create database", State::Done),
        ("mkdir /data/a: permission denied", State::Warning),
    ] {
        assert_eq!(
            last_step_of_pod_trace(&cluster_with_pod(false), 1, line).state,
            state,
            "{line}"
        );
    }
}

#[test]
fn the_instance_in_trouble_gets_an_excerpt_beside_its_step() {
    let running = json!({"running": {}});
    let ended = json!({"terminated": {"exitCode": 1}});
    let looping = json!({"waiting": {"reason": "CrashLoopBackOff"}});
    let none = json!({});
    let lists = [["containers", "containerStatuses"], ["initContainers", "initContainerStatuses"]];
    let [main, init] = lists;
    let cases = [
        ("healthy", main, &running, &none, None),
        ("ended", main, &ended, &none, Some(false)),
        ("crash loop", main, &looping, &ended, Some(true)),
        ("restarted", main, &running, &ended, Some(true)),
        ("init waits", init, &running, &none, Some(false)),
        ("init waits again", init, &running, &ended, Some(false)),
        ("init crashes", init, &looping, &ended, Some(true)),
    ];
    for (name, [specs, statuses], state, last, previous) in cases {
        let pod = json!({
            "spec": {"nodeName": "a", specs: [{"name": "c"}]},
            "status": {statuses: [{"name": "c", "state": state, "lastState": last}]},
        });
        let event = json!({"involvedObject": {"uid": "p", "fieldPath": "{c}"}});
        let mut cluster = Cluster::default();
        put_object(&mut cluster, Kind::Pod, "p", [1, 1], pod);
        put_object(&mut cluster, Kind::Event, "p.1", [2, 2], event);
        let scope = Scope::of(&cluster, &Key::new(Kind::Pod, "n", "p"), 1).unwrap();
        assert_eq!(scope.questions().logs[0].2, previous == Some(true), "{name}");
        assert!(scope.diagnosis(&Answers::default()).logs.is_empty(), "{name}");

        let logs = [(("p".into(), "c".into()), "swordfish\n".into())].into();
        let sent = scope.diagnosis(&Answers { logs, ..Answers::default() });
        let excerpt = sent.trace.steps.iter().find_map(|step| sent.logs.get(&step.id));
        assert_eq!(excerpt.map(|excerpt| excerpt.previous), previous, "{name}");
        if *state != running {
            // The advice must refer to the same log as the excerpt.
            let advised = sent.trace.steps.iter().find_map(advised_log);
            assert_eq!(advised, previous.map(|previous| ("c", previous)), "{name}");
        }
        assert!(!format!("{:?}", sent.trace).contains("swordfish"), "{name}");
        let text = serde_json::to_string(&sent).unwrap();
        assert_eq!(serde_json::from_str::<Diagnosis>(&text).unwrap(), sent);
        assert_eq!(serde_json::from_str::<Trace>(&text).unwrap(), sent.trace);
    }
}

/// Parses the `skiffctl logs` command in a step's advice. Returns the container's name, and whether
/// the command asks for the log of the container's previous run.
fn advised_log(step: &Step) -> Option<(&str, bool)> {
    let is_about_container = matches!(step.stage, Stage::Container | Stage::Probe);
    let advice = step.advice.as_deref().filter(|_| is_about_container)?;
    let (_, command) = advice.split_once("skiffctl logs ")?;
    let container = command.split_once(" -c ")?.1.split([' ', ')']).next()?;
    Some((container, command.contains("--previous")))
}
