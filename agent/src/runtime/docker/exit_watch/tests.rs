//! Tests with a real process, and with a mock Docker that does not notice the exit of that process.

use std::process::{Child, Command};
use std::sync::Arc;

use serde_json::{Value, json};
use skiff_test_needs::scaled;
use tokio::task::JoinSet;

use super::*;
use crate::layout::Layout;
use crate::runtime::docker::mock_server;

const NAME: &str = "skiff_i_web_shop_default_uid_0";

/// The agent looks for a container's ID in `/proc/PID/cgroup`. Every such file contains a colon, so
/// with this ID every process seems to belong to the container.
const ID: &str = ":";

/// The state of the mock Docker, which has a single container.
struct Mock {
    id: &'static str,
    name: String,
    state: Value,
    /// The status and the body of the response to `docker top`.
    top: (u16, Value),
    /// The last word of the path of each request that has arrived, except for inspections.
    calls: Vec<String>,
}

impl Mock {
    fn respond(&mut self, uri: &http::Uri) -> (u16, Value) {
        let call = uri.path().rsplit('/').next().unwrap();
        if call != "json" && call != "version" {
            self.calls.push(call.to_owned());
        }
        match call {
            "json" => {
                let mut labels = labels::of_node("i", "n");
                labels.insert(labels::POD_UID.into(), "uid".into());
                let config = json!({"Labels": labels});
                (
                    200,
                    json!({"Id": self.id, "Name": self.name, "State": self.state, "Config": config}),
                )
            }
            "top" => self.top.clone(),
            "rename" => {
                self.name = uri.query().unwrap().strip_prefix("name=").unwrap().to_owned();
                (200, json!({}))
            }
            "kill" => {
                assert_eq!(uri.query(), Some("signal=SIGCONT"));
                // This is what the real Docker reports after it has given up on a container.
                self.state = json!({"Status": "exited", "ExitCode": 0});
                (200, json!({}))
            }
            _ => (200, json!({})),
        }
    }
}

struct Fixture {
    process: Child,
    mock: Arc<Mutex<Mock>>,
    docker: Arc<Docker>,
    _tasks: JoinSet<()>,
    _dir: tempfile::TempDir,
}

impl Fixture {
    /// Starts a process, and lets the agent's client see it as the process of a running container.
    async fn new(top: (u16, Value)) -> Self {
        Self::with_id(ID, top).await
    }

    async fn with_id(id: &'static str, top: (u16, Value)) -> Self {
        let process = Command::new("sleep").arg("600").spawn().unwrap();
        let state = json!({"Running": true, "Pid": process.id()});
        let mock =
            Arc::new(Mutex::new(Mock { id, name: NAME.into(), state, top, calls: Vec::new() }));

        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("docker.sock");
        let mut tasks = JoinSet::new();
        let listener = tokio::net::UnixListener::bind(&socket).unwrap();
        let served_mock = mock.clone();
        tasks.spawn(mock_server::serve(listener, move |uri| served_mock.lock().respond(uri)));

        let node_labels = labels::of_node("i", "n");
        let docker = Docker::new(socket).with_container_cache(node_labels, Layout::of(dir.path()));
        let docker = Arc::new(docker);
        let watcher = docker.clone();
        tasks.spawn(async move { watcher.watch_for_missed_exits().await });
        assert!(docker.inspect(ID).await.unwrap().is_running());
        Self { process, mock, docker, _tasks: tasks, _dir: dir }
    }

    fn end_process(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }

    fn calls(&self) -> Vec<String> {
        self.mock.lock().calls.clone()
    }

    async fn wait_for_call(&self, call: &str) {
        let has_arrived = async {
            while !self.calls().iter().any(|arrived| arrived == call) {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(scaled(Duration::from_secs(60)), has_arrived).await.expect(call);
    }

    async fn exit_code(&self) -> Option<i32> {
        match self.docker.inspect(ID).await.unwrap().state {
            State::Exited { exit_code, .. } => Some(exit_code),
            State::Created | State::Running { .. } => None,
        }
    }
}

fn forgotten() -> (u16, Value) {
    (404, json!({"message": "task c not found: not found"}))
}

#[tokio::test]
async fn a_lost_container_counts_as_killed_although_docker_reports_success() {
    let mut fixture = Fixture::new(forgotten()).await;
    fixture.end_process();
    fixture.wait_for_call("kill").await;
    assert_eq!(fixture.calls(), ["top", "rename", "kill"]);
    assert_eq!(fixture.exit_code().await, Some(137));
}

#[tokio::test]
async fn a_success_counts_only_if_it_has_the_time_of_the_exit() {
    for (delay_seconds, expected) in [(0, 0), (30, 137)] {
        let mut fixture = Fixture::new((503, json!({"message": "unavailable"}))).await;
        let finished = Timestamp::now() + Duration::from_secs(delay_seconds);
        fixture.end_process();
        fixture.wait_for_call("top").await;
        fixture.mock.lock().state =
            json!({"Status": "exited", "ExitCode": 0, "FinishedAt": finished.to_string()});
        assert_eq!(fixture.exit_code().await, Some(expected));
        assert_eq!(fixture.mock.lock().name.contains("LOST-"), expected == 137);
    }
}

#[tokio::test]
async fn an_unseen_success_is_a_guess_if_it_is_a_stop_timeout_later_than_the_sandbox() {
    let exited_at = |second| {
        let finished = Timestamp::from_second(second).unwrap().to_string();
        json!({"Status": "exited", "ExitCode": 0, "FinishedAt": finished})
    };
    let running = json!({"Running": true, "Pid": 1});
    for (sandbox, expected) in [
        (exited_at(970), 137),
        // The sandbox has died alone, and the container has finished its work.
        (exited_at(900), 0),
        (exited_at(999), 0),
        (exited_at(2000), 0),
        (running, 0),
    ] {
        let respond = move |uri: &http::Uri| {
            let (id, name, state) = match uri.path().rsplit('/').nth(1) {
                Some("containers") => return (200, json!([{"Id": "s"}])),
                Some("s") => ("s", labels::SANDBOX, sandbox.clone()),
                _ => ("c", "job", exited_at(1000)),
            };
            let mut labels = labels::of_node("i", "n");
            labels.insert(labels::POD_UID.into(), "uid".into());
            labels.insert(labels::CONTAINER.into(), name.into());
            labels.insert(labels::STOP_TIMEOUT.into(), "30".into());
            (200, json!({"Id": id, "Name": NAME, "State": state, "Config": {"Labels": labels}}))
        };
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("docker.sock");
        let mut tasks = JoinSet::new();
        tasks.spawn(mock_server::serve(tokio::net::UnixListener::bind(&socket).unwrap(), respond));

        let node_labels = labels::of_node("i", "n");
        let docker = Docker::new(socket).with_container_cache(node_labels, Layout::of(dir.path()));
        let state = docker.inspect("c").await.unwrap().state;
        assert!(
            matches!(state, State::Exited { exit_code, .. } if exit_code == expected),
            "{state:?}"
        );
    }
}

#[tokio::test]
async fn the_late_success_of_a_stalled_shim_is_kept() {
    let mut fixture = Fixture::new((503, json!({"message": "unavailable"}))).await;
    // Nobody collects the exit code, so the process stays a zombie.
    fixture.process.kill().unwrap();
    fixture.wait_for_call("top").await;
    let finished = Timestamp::now() + Duration::from_secs(30);
    fixture.mock.lock().state =
        json!({"Status": "exited", "ExitCode": 0, "FinishedAt": finished.to_string()});
    assert_eq!(fixture.exit_code().await, Some(0));
    fixture.end_process();
}

#[tokio::test]
async fn nothing_is_decided_while_containerd_is_down() {
    let mut fixture = Fixture::new((503, json!({"message": "unavailable"}))).await;
    fixture.end_process();
    fixture.wait_for_call("top").await;
    assert_eq!(fixture.exit_code().await, None);

    fixture.mock.lock().top = forgotten();
    fixture.wait_for_call("kill").await;
    assert!(fixture.calls().ends_with(&["top", "top", "rename", "kill"].map(String::from)));
}

#[tokio::test]
async fn an_exit_code_that_containerd_still_has_is_kept() {
    let mut fixture = Fixture::new((200, json!({"Processes": null}))).await;
    fixture.end_process();
    fixture.wait_for_call("kill").await;
    assert_eq!(fixture.calls(), ["top", "kill"]);
    assert_eq!(fixture.exit_code().await, Some(0));
}

#[tokio::test]
async fn an_exit_code_that_arrives_late_is_kept() {
    let mut fixture = Fixture::new(forgotten()).await;
    fixture.end_process();
    fixture.wait_for_call("top").await;
    tokio::time::sleep(FIRST_WAIT).await;
    fixture.mock.lock().state = json!({"Status": "exited", "ExitCode": 3});
    tokio::time::sleep(LATE_EVENT_TIME).await;
    assert_eq!(fixture.calls(), ["top"]);
    assert_eq!(fixture.exit_code().await, Some(3));
}

#[tokio::test]
async fn an_unrelated_process_with_the_same_id_does_not_hide_a_lost_container() {
    let mut fixture = Fixture::with_id("0123456789abcdef", forgotten()).await;
    fixture.wait_for_call("kill").await;

    // As far as the agent knows, Docker has not given up yet. A stop has nothing to do, and a
    // removal waits, so that Docker does not kill the unrelated process.
    fixture.docker.stop("0123456789abcdef", Duration::ZERO).await.unwrap();
    fixture.docker.remove("0123456789abcdef").await.unwrap();
    assert_eq!(fixture.calls(), ["top", "rename", "kill", "wait", "0123456789abcdef"]);
    fixture.end_process();
    assert_eq!(fixture.exit_code().await, Some(137));
}

#[tokio::test]
async fn an_unrelated_process_is_protected_even_before_the_container_is_marked() {
    let running_in_a_virtual_machine = (200, json!({"Processes": [["root", "7"]]}));
    for (top, waits_for_docker) in [(forgotten(), true), (running_in_a_virtual_machine, false)] {
        let mut fixture = Fixture::with_id("0123456789abcdef", top).await;
        fixture.docker.remove("0123456789abcdef").await.unwrap();
        fixture.end_process();
        assert_eq!(fixture.calls().contains(&"wait".to_owned()), waits_for_docker);
    }
}

#[tokio::test]
async fn a_stop_waits_for_docker_only_if_the_process_has_gone() {
    let mut fixture = Fixture::new((503, json!({"message": "unavailable"}))).await;
    fixture.docker.stop(ID, Duration::ZERO).await.unwrap();
    fixture.end_process();
    fixture.docker.stop(ID, Duration::ZERO).await.unwrap();
    let mut calls = fixture.calls();
    calls.retain(|call| call != "top");
    assert_eq!(calls, ["stop", "wait", "stop"]);
}

#[tokio::test]
async fn a_container_that_has_processes_is_left_alone() {
    let mut fixture = Fixture::new((200, json!({"Processes": [["root", "7"]]}))).await;
    fixture.end_process();
    fixture.wait_for_call("top").await;
    tokio::time::sleep(FIRST_WAIT).await;
    assert_eq!(fixture.calls(), ["top"]);
    assert!(fixture.docker.watchlist.gone_at.lock().is_empty(), "a later success is real");
    assert_eq!(fixture.exit_code().await, None);
}

#[tokio::test]
async fn a_running_process_and_a_normal_exit_cause_no_calls() {
    let mut fixture = Fixture::new(forgotten()).await;
    let longer_than_the_wait = FIRST_WAIT + Duration::from_millis(300);
    tokio::time::sleep(longer_than_the_wait).await;

    fixture.mock.lock().state = json!({"Status": "exited", "ExitCode": 3});
    assert_eq!(fixture.exit_code().await, Some(3));
    fixture.end_process();
    tokio::time::sleep(longer_than_the_wait).await;
    assert_eq!(fixture.calls(), [""; 0]);
}
