//! Tests of pauses, with the fake runtime.

use tokio::time::sleep;

use super::*;
use crate::runtime::ContainerSpec;
use crate::runtime::fake::FakeRuntime;

const LIMIT: Duration = Duration::from_secs(5);
const SECOND: Duration = Duration::from_secs(1);

struct Node {
    runtime: Arc<FakeRuntime>,
    config: Config,
    pauses: PodPauses,
    _dir: tempfile::TempDir,
}

impl Node {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let config = Config::new("n1", dir.path());
        let runtime = Arc::new(FakeRuntime::new());
        runtime.add_image("img:1");
        let cancel = CancellationToken::new();
        let pauses = PodPauses::new(runtime.clone(), PauseGates::default(), &config, cancel);
        Self { runtime, config, pauses, _dir: dir }
    }

    async fn start(&self, uid: &str, name: &str) -> String {
        let instance = self.config.instance.as_str();
        let labels =
            [(labels::INSTANCE, instance), (labels::POD_UID, uid), (labels::CONTAINER, name)];
        let spec = ContainerSpec {
            name: format!("{uid}-{name}"),
            image: "img:1".into(),
            labels: labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into(),
            ..ContainerSpec::default()
        };
        let id = self.runtime.create(&spec).await.unwrap();
        self.runtime.start(&id).await.unwrap();
        id
    }

    async fn pause(&self, uids: &[&str]) -> anyhow::Result<Pause> {
        let uids: Vec<String> = uids.iter().map(|uid| (*uid).to_owned()).collect();
        self.pauses.pause(&uids, LIMIT).await
    }

    fn has_records(&self) -> bool {
        !PauseRecord::read_all(&self.config.data_dir).is_empty()
    }
}

#[tokio::test(start_paused = true)]
async fn a_pause_touches_only_the_running_containers_of_its_pods() {
    let node = Node::new();
    let database = node.start("a", "db").await;
    let sandbox = node.start("a", labels::SANDBOX).await;
    let paused_by_user = node.start("a", "debugged").await;
    let other_pod = node.start("b", "db").await;
    node.runtime.pause(&paused_by_user).await.unwrap();

    let pause = node.pause(&["a", "a", "unknown"]).await.unwrap();
    assert_eq!(pause.deadline(), (Instant::now() + LIMIT).into_std());
    assert!(node.runtime.is_paused(&database) && node.has_records());
    assert!(!node.runtime.is_paused(&sandbox) && !node.runtime.is_paused(&other_pod));

    assert!(pause.resume().await);
    assert!(!node.runtime.is_paused(&database) && !node.has_records());
    assert!(node.runtime.is_paused(&paused_by_user));
}

#[tokio::test(start_paused = true)]
async fn a_pause_that_has_ended_early_says_so() {
    for cause in ["limit", "shutdown", "user"] {
        let node = Node::new();
        let id = node.start("a", "db").await;
        let pause = node.pause(&["a"]).await.unwrap();
        match cause {
            "limit" => sleep(LIMIT + SECOND).await,
            "shutdown" => {
                node.pauses.cancel.cancel();
                node.pauses.clone().resume_all_at_shutdown().await;
            }
            _ => assert!(node.runtime.unpause(&id).await.unwrap()),
        }
        assert!(!node.runtime.is_paused(&id), "{cause}");
        assert!(!pause.resume().await, "{cause}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_late_pause_is_undone_even_if_the_caller_has_gone() {
    for patience in [SECOND, 2 * LIMIT] {
        let node = Node::new();
        let id = node.start("a", "db").await;
        node.runtime.slow_pauses(3 * LIMIT);
        assert!(!matches!(timeout(patience, node.pause(&["a"])).await, Ok(Ok(_))));
        sleep(3 * LIMIT).await;
        assert!(node.runtime.calls().contains(&format!("pause {id}")));
        assert!(!node.runtime.is_paused(&id) && !node.has_records());
    }
}

#[tokio::test(start_paused = true)]
async fn a_limit_that_is_too_short_for_docker_names_the_annotation() {
    let node = Node::new();
    node.start("a", "db").await;
    node.runtime.slow_pauses(2 * LIMIT);
    let error = node.pause(&["a"]).await.err().unwrap();
    assert!(error.to_string().contains(PAUSE_LIMIT), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_container_may_exit_just_before_its_pause() {
    let node = Node::new();
    let id = node.start("a", "db").await;
    node.runtime.slow_pauses(2 * SECOND);
    let exit = async {
        sleep(SECOND).await;
        node.runtime.exit(&id, 0);
    };
    let (pause, ()) = tokio::join!(node.pause(&["a"]), exit);
    assert!(pause.unwrap().resume().await);
}

#[tokio::test(start_paused = true)]
async fn a_failed_resume_is_retried_and_does_not_block_the_pod_forever() {
    let node = Node::new();
    let id = node.start("a", "db").await;
    let pause = node.pause(&["a"]).await.unwrap();
    node.runtime.set_down(true);
    drop(pause);

    let dropped_at = Instant::now();
    drop(node.pauses.gates.of("a").block_pauses().await);
    assert_eq!(dropped_at.elapsed().as_secs(), RESUME_TIMEOUT.as_secs());
    assert!(node.runtime.is_paused(&id) && node.has_records());

    node.runtime.set_down(false);
    sleep(10 * SECOND).await;
    assert!(!node.runtime.is_paused(&id) && !node.has_records());
}

#[tokio::test(start_paused = true)]
async fn pauses_of_one_pod_take_turns_and_each_gets_its_whole_limit() {
    let node = Node::new();
    let id = node.start("a", "db").await;
    let copy = async |uids: &[&str]| {
        let pause = node.pause(uids).await.unwrap();
        sleep(LIMIT - SECOND).await;
        node.runtime.is_paused(&id) && pause.resume().await
    };
    let started_at = Instant::now();
    assert_eq!(tokio::join!(copy(&["a", "b"]), copy(&["b", "a"])), (true, true));
    assert_eq!(started_at.elapsed().as_secs(), 8);
}

#[tokio::test(start_paused = true)]
async fn a_pause_and_a_blocker_wait_for_each_other() {
    let node = Node::new();
    let gate = node.pauses.gates.of("a");
    let _pause = node.pause(&["a"]).await.unwrap();
    let paused_at = Instant::now();
    let blocker = gate.block_pauses().await;
    assert_eq!(paused_at.elapsed().as_secs(), LIMIT.as_secs());

    let error = node.pause(&["a"]).await.err().unwrap();
    assert!(error.to_string().contains("try again later"), "{error}");

    // A command that runs for a long time blocks pauses only while it starts.
    let command = blocker.release_when_started(node.runtime.as_ref(), "e", sleep(100 * LIMIT));
    let ((), pause) = tokio::join!(command, node.pause(&["a"]));
    assert!(pause.is_ok());
}

#[tokio::test(start_paused = true)]
async fn long_work_can_allow_pauses_before_it_ends() {
    let node = Node::new();
    let blocker = node.pauses.gates.of("a").block_pauses().await;
    let started_at = Instant::now();
    let work = blocker.release_when(sleep(40 * SECOND), sleep(3600 * SECOND));
    let pause = async { node.pause(&["a"]).await.map(|_| started_at.elapsed().as_secs()) };
    let ((), seconds_until_pause) = tokio::join!(work, pause);
    assert_eq!(seconds_until_pause.unwrap(), 40);
}

#[tokio::test(start_paused = true)]
async fn the_wait_for_a_busy_pod_pauses_nothing() {
    let node = Node::new();
    let id = node.start("a", "db").await;
    let uids = ["a".to_owned()];
    let blocker = node.pauses.gates.of("a").block_pauses().await;
    assert!(node.pauses.reserve(&uids, LIMIT).await.is_err());

    drop(blocker);
    node.pauses.reserve(&uids, LIMIT).await.unwrap();
    assert!(!node.runtime.calls().contains(&format!("pause {id}")));
    assert!(node.pause(&["a"]).await.unwrap().resume().await);
}

#[tokio::test(start_paused = true)]
async fn the_next_agent_resumes_exactly_the_recorded_containers() {
    let node = Node::new();
    let recorded = node.start("a", "db").await;
    let paused_by_user = node.start("a", "debugged").await;
    for id in [&recorded, &paused_by_user] {
        node.runtime.pause(id).await.unwrap();
    }
    let ids = vec![recorded.clone(), "removed".to_owned()];
    let record = PauseRecord::new(&node.config.data_dir, vec!["a".to_owned()], ids);
    record.write().await.unwrap();
    std::fs::write(record.path.with_file_name("incomplete.json"), "{").unwrap();

    node.pauses.resume_interrupted().await;
    drop(node.pauses.gates.of("a").block_pauses().await);
    assert!(!node.runtime.is_paused(&recorded) && node.runtime.is_paused(&paused_by_user));
    sleep(SECOND).await;
    assert!(!node.has_records());
}

#[tokio::test(start_paused = true)]
async fn two_snapshots_of_pods_on_two_nodes_take_turns() {
    let nodes = [Node::new(), Node::new()];
    let uids = ["a".to_owned()];
    for node in &nodes {
        node.start("a", "db").await;
    }
    // The requests to pause reach the nodes in any order.
    let snapshot = async |pause_order: [usize; 2]| {
        let mut reservations = Vec::new();
        for node in &nodes {
            reservations.extend(node.pauses.reserve(&uids, LIMIT).await.unwrap());
        }
        let mut pauses = Vec::new();
        for index in pause_order {
            pauses.push(nodes[index].pause(&["a"]).await.unwrap());
            sleep(SECOND).await;
        }
        let held = join_all(pauses.into_iter().map(Pause::resume)).await;
        drop(reservations);
        held
    };
    let (first, second) = tokio::join!(snapshot([0, 1]), snapshot([1, 0]));
    assert_eq!([first, second], [[true, true]; 2]);
}
