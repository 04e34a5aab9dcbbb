//! Contract tests for [`Runtime`]. The same tests run on the fake runtime and on Docker.
//!
//! The Docker tests build their image from the sandbox's `pause` binary, and touch only containers
//! that have the label of this test run. If Docker is not available, they print a message and pass.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::BoxStream;
use skiff_test_needs::{DOCKER, skipped};

use super::docker::Docker;
use super::fake::FakeRuntime;
use super::*;

const IMAGE: &str = "skiff/conformance:1";

/// The runtime under test, and the labels that identify the containers of this test run.
struct Fixture {
    runtime: Box<dyn Runtime>,
    labels: BTreeMap<String, String>,
    run_id: String,
}

impl Fixture {
    async fn with_fake_runtime() -> Self {
        Self::new(Box::new(FakeRuntime::new())).await
    }

    async fn with_docker() -> Option<Self> {
        if skipped(DOCKER) {
            return None;
        }
        Some(Self::new(Box::new(Docker::new("/var/run/docker.sock"))).await)
    }

    async fn new(runtime: Box<dyn Runtime>) -> Self {
        sandbox_image::ensure(runtime.as_ref()).await.unwrap();
        let run_id = format!("{:x}", Timestamp::now().as_nanosecond());
        let labels = labels::of_node(&format!("test-{run_id}"), "conformance");
        Self { runtime, labels, run_id }
    }

    fn container_spec(&self, name: &str) -> ContainerSpec {
        ContainerSpec {
            name: format!("skiff-conformance-{}-{name}", self.run_id),
            labels: self.labels.clone(),
            image: sandbox_image::name(),
            network: "none".into(),
            env: vec!["A=b".into()],
            ..ContainerSpec::default()
        }
    }

    async fn remove_containers(&self) {
        for container in self.runtime.list(&self.labels).await.unwrap() {
            self.runtime.remove(&container.id).await.unwrap();
        }
    }
}

async fn next_event(events: &mut BoxStream<'static, Result<Event>>) -> Event {
    let event = tokio::time::timeout(Duration::from_secs(20), events.next()).await;
    event.expect("an event in time").expect("a stream that goes on").unwrap()
}

/// Checks each step in the life cycle of a container, both by inspecting it and through its events.
async fn check_container_life_cycle(fixture: &Fixture) {
    let runtime = fixture.runtime.as_ref();
    let mut events = runtime.events(&fixture.labels).await.unwrap();
    let limits = Limits { cpu_quota_us: Some(50_000), pids: Some(7), ..Limits::default() };
    let spec = ContainerSpec { limits: limits.clone(), ..fixture.container_spec("a") };
    let id = runtime.create(&spec).await.unwrap();
    let created = runtime.inspect(&id).await.unwrap();
    assert_eq!((&created.state, created.is_running()), (&State::Created, false));
    assert_eq!(created.label(labels::NODE), "conformance");
    assert!(!created.image_id.is_empty());

    runtime.start(&id).await.unwrap();
    runtime.start(&id).await.expect("starting twice is fine");
    assert_eq!(next_event(&mut events).await.kind, EventKind::Started);
    let running = runtime.inspect(&created.name).await.expect("also found by name");
    assert!(matches!(running.state, State::Running { pid, .. } if pid > 0), "{:?}", running.state);
    assert_eq!(runtime.list(&fixture.labels).await.unwrap().len(), 1);
    assert!(runtime.stats(&id).await.unwrap().processes > 0);
    let used = runtime.disk_use(&id).await.unwrap();
    assert!(used.layer_bytes + used.log_bytes < 1 << 20, "it wrote nothing: {used:?}");

    assert_eq!(runtime.pausable_ids(&fixture.labels).await.unwrap(), [id.as_str()]);
    assert!(runtime.pause(&id).await.unwrap());
    assert!(!runtime.pause(&id).await.unwrap(), "it is already paused");
    assert!(runtime.pausable_ids(&fixture.labels).await.unwrap().is_empty());
    assert!(runtime.inspect(&id).await.unwrap().is_running());
    assert!(runtime.unpause(&id).await.unwrap());
    assert!(!runtime.unpause(&id).await.unwrap(), "it is not paused");

    assert_eq!(running.limits, limits);
    runtime.lift_cpu_limit(&id).await.unwrap();
    let left = Limits { cpu_quota_us: None, ..limits };
    assert_eq!(runtime.inspect(&id).await.unwrap().limits, left);
    runtime.lift_cpu_limit(&id).await.expect("what has no limit keeps none");

    runtime.stop(&id, Duration::from_secs(10)).await.unwrap();
    runtime.stop(&id, Duration::from_secs(10)).await.expect("stopping twice is fine");
    let died = next_event(&mut events).await;
    assert_eq!((died.kind, died.id.as_str()), (EventKind::Died, id.as_str()));
    assert_eq!(died.labels.get(labels::NODE).map(String::as_str), Some("conformance"));
    let State::Exited { started: Some(started), finished, .. } =
        runtime.inspect(&id).await.unwrap().state
    else {
        panic!("it has ended");
    };
    assert!(started <= finished);

    assert!(!runtime.pause(&id).await.unwrap(), "it has exited");
    runtime.kill(&id, "SIGTERM").await.expect("killing what does not run is fine");
    runtime.remove(&id).await.unwrap();
    runtime.remove(&id).await.expect("removing twice is fine");
    assert_eq!(next_event(&mut events).await.kind, EventKind::Removed);
    assert!(matches!(runtime.inspect(&id).await, Err(RuntimeError::NotFound(_))));
    assert!(runtime.list(&fixture.labels).await.unwrap().is_empty());
}

/// Checks that `kill_now` kills a running container, and is harmless in every other state.
async fn check_killing_container_immediately(fixture: &Fixture) {
    let runtime = fixture.runtime.as_ref();
    let mut events = runtime.events(&fixture.labels).await.unwrap();
    let id = runtime.create(&fixture.container_spec("h")).await.unwrap();
    let created = runtime.inspect(&id).await.unwrap();
    runtime.kill_now(&created).await;
    runtime.start(&id).await.unwrap();
    assert_eq!(next_event(&mut events).await.kind, EventKind::Started);
    let running = runtime.inspect(&id).await.unwrap();
    runtime.kill_now(&running).await;
    assert_eq!(next_event(&mut events).await.kind, EventKind::Died);
    let ended = runtime.inspect(&id).await.unwrap();
    assert!(matches!(ended.state, State::Exited { exit_code: 137, .. }), "{:?}", ended.state);
    runtime.kill_now(&running).await;
    runtime.remove(&id).await.unwrap();
    runtime.kill_now(&running).await;
}

/// Checks that each invalid request fails with the right kind of error.
async fn check_invalid_requests(fixture: &Fixture) {
    let runtime = fixture.runtime.as_ref();
    let id = runtime.create(&fixture.container_spec("b")).await.unwrap();
    assert!(
        matches!(
            runtime.create(&fixture.container_spec("b")).await,
            Err(RuntimeError::Conflict(_))
        ),
        "creating the container must fail, because the name is taken by another container"
    );
    let unknown = ContainerSpec { image: "skiff/none:1".into(), ..fixture.container_spec("c") };
    assert!(
        matches!(runtime.create(&unknown).await, Err(RuntimeError::NotFound(_))),
        "no such image"
    );
    let command =
        ExecOptions { command: vec!["true".into()], stdout: true, ..ExecOptions::default() };
    assert!(
        matches!(runtime.exec(&id, &command).await, Err(RuntimeError::Conflict(_))),
        "an exec in the container must fail, because it does not run"
    );
    assert!(matches!(runtime.disk_use("none").await, Err(RuntimeError::NotFound(_))));
    assert!(matches!(runtime.lift_cpu_limit("none").await, Err(RuntimeError::NotFound(_))));
    assert!(matches!(runtime.start("none").await, Err(RuntimeError::NotFound(_))));
    runtime.stop("none", Duration::ZERO).await.expect("what is not there is stopped");
    fixture.remove_containers().await;
}

/// Checks that images can be found by name, loaded and saved, and can be removed unless they are in
/// use.
async fn check_image_operations(fixture: &Fixture) {
    let runtime = fixture.runtime.as_ref();
    assert_eq!(runtime.image("skiff/none:1").await.unwrap(), None);
    runtime.load(sandbox_image::image_tar(IMAGE, b"not a program").unwrap()).await.unwrap();
    let image = runtime.image(IMAGE).await.unwrap().expect("it was loaded");
    assert!(image.has_command && image.tags.iter().any(|tag| tag == IMAGE), "{image:?}");
    assert!(runtime.image(&image.id).await.unwrap().is_some(), "also found by id");
    assert!(runtime.images().await.unwrap().iter().any(|known| known.id == image.id));
    let tar: Vec<_> = runtime.save(IMAGE).await.unwrap().collect().await;
    runtime.remove_image(IMAGE).await.unwrap();
    runtime.remove_image(IMAGE).await.expect("removing twice is fine");
    let names = runtime.load_stream(Box::pin(futures::stream::iter(tar))).await.unwrap();
    assert_eq!(names, [IMAGE], "what was saved can be loaded");
    let id = runtime
        .create(&ContainerSpec { image: IMAGE.into(), ..fixture.container_spec("user") })
        .await;
    let used = runtime.remove_image(IMAGE).await;
    assert!(matches!(used, Err(RuntimeError::Conflict(_))), "{used:?}");
    runtime.remove(&id.unwrap()).await.unwrap();
    runtime.remove_image(IMAGE).await.unwrap();
    let broken = runtime.load(Bytes::from_static(b"no tar")).await;
    assert!(broken.is_err(), "{broken:?}");
    assert_eq!(runtime.image(IMAGE).await.unwrap(), None);
}

/// Checks which user a container runs as. In one case, the container's spec sets the user. In the
/// other, the spec leaves the choice to the image.
async fn check_container_users(fixture: &Fixture) {
    let runtime = fixture.runtime.as_ref();
    let explicit = User { uid: 7, gid: 8, groups: vec![8, 9] };
    let root = User { uid: 0, gid: 0, groups: vec![0] };
    for (name, user, groups, expected) in
        [("e", Some("7:8"), vec![9], explicit), ("f", None, vec![], root)]
    {
        let spec =
            ContainerSpec { user: user.map(str::to_owned), groups, ..fixture.container_spec(name) };
        let id = runtime.create(&spec).await.unwrap();
        assert_eq!(runtime.file(&id, "/none").await.unwrap(), None);
        runtime.start(&id).await.unwrap();
        let found = runtime.inspect(&id).await.unwrap();
        assert_eq!(runtime.user(&found).await, Some(expected), "{user:?}");
    }
    fixture.remove_containers().await;
}

#[tokio::test]
async fn the_fake_passes_the_contract_tests() {
    let fixture = Fixture::with_fake_runtime().await;
    check_container_life_cycle(&fixture).await;
    check_killing_container_immediately(&fixture).await;
    check_container_users(&fixture).await;
    check_invalid_requests(&fixture).await;
    check_image_operations(&fixture).await;
}

#[tokio::test]
async fn docker_passes_the_contract_tests() {
    let Some(fixture) = Fixture::with_docker().await else { return };
    check_container_life_cycle(&fixture).await;
    check_killing_container_immediately(&fixture).await;
    check_container_users(&fixture).await;
    check_reading_files(&fixture).await;
    check_invalid_requests(&fixture).await;
    check_image_operations(&fixture).await;
    check_failed_start(&fixture).await;
    check_stats_in_sandbox_network(&fixture).await;
    tokio::join!(
        check_attach_closes_on_exit(&fixture, false),
        check_attach_closes_on_exit(&fixture, true)
    );
    fixture.remove_containers().await;
}

/// Checks that the output stream of an attach session closes, whether the session began before or
/// after the container's exit.
async fn check_attach_closes_on_exit(fixture: &Fixture, tty: bool) {
    let runtime = fixture.runtime.as_ref();
    let spec =
        ContainerSpec { tty, stdin: true, ..fixture.container_spec(&format!("attach-{tty}")) };
    let id = runtime.create(&spec).await.unwrap();
    runtime.start(&id).await.unwrap();
    let options = AttachOptions { stdin: true, stdout: true, stderr: true };
    let early = runtime.attach(&id, &options).await.unwrap();
    runtime.stop(&id, Duration::ZERO).await.unwrap();
    for session in [early, runtime.attach(&id, &options).await.unwrap()] {
        let pieces = tokio::time::timeout(Duration::from_secs(20), session.output.count()).await;
        assert_eq!(pieces, Ok(0), "tty: {tty}");
    }
}

/// Checks that resource usage is reported for a container that has joined a sandbox's network.
/// Docker itself has no statistics for such a container.
async fn check_stats_in_sandbox_network(fixture: &Fixture) {
    let runtime = fixture.runtime.as_ref();
    let sandbox = runtime.create(&fixture.container_spec("sandbox")).await.unwrap();
    runtime.start(&sandbox).await.unwrap();
    let spec = ContainerSpec {
        network: format!("container:{sandbox}"),
        ..fixture.container_spec("joined")
    };
    let id = runtime.create(&spec).await.unwrap();
    runtime.start(&id).await.unwrap();
    let used = runtime.stats(&id).await.unwrap();
    assert!(used.cpu_nanos > 0 && used.memory_usage_bytes > 0 && used.processes > 0, "{used:?}");
}

/// Checks that a file can be read from a container that was never started.
async fn check_reading_files(fixture: &Fixture) {
    let runtime = fixture.runtime.as_ref();
    let id = runtime.create(&fixture.container_spec("g")).await.unwrap();
    let program = runtime.file(&id, sandbox_image::PAUSE_PATH).await.unwrap();
    assert!(program.is_some_and(|bytes| bytes.starts_with(b"\x7fELF")));
    assert_eq!(runtime.file(&id, "/").await.unwrap(), None, "a directory is no file");
    fixture.remove_containers().await;
}

/// Checks that a container with a missing executable fails to start, and that its state contains
/// the error.
async fn check_failed_start(fixture: &Fixture) {
    let runtime = fixture.runtime.as_ref();
    let spec = ContainerSpec { entrypoint: vec!["/none".into()], ..fixture.container_spec("d") };
    let id = runtime.create(&spec).await.unwrap();
    let error = runtime.start(&id).await.unwrap_err();
    assert!(matches!(error, RuntimeError::Refused(_)), "{error:?}");
    let State::Exited { started: None, exit_code: 127, error, .. } =
        runtime.inspect(&id).await.unwrap().state
    else {
        panic!("it never started");
    };
    assert!(error.contains("/none"), "{error}");
    runtime.remove(&id).await.unwrap();
}
