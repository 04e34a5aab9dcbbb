//! Tests of look-ups and pulls, on the fake runtime.

use futures::stream::{self, BoxStream};
use serde_json::json;

use super::peers::Ownership;
use super::*;
use crate::runtime::fake::FakeRuntime;

/// Fake nodes that offer the image `a:1` one after another, each with a scripted behaviour.
struct ScriptedPeers(Vec<(&'static str, PeerBehaviour)>);

#[derive(Clone, Copy)]
enum PeerBehaviour {
    Refuse,
    BreakOff,
    GoSilent,
    SendAnother,
    Send,
}

#[async_trait::async_trait]
impl Peers for ScriptedPeers {
    async fn offers(&self, _: &str, _: &Access) -> BoxStream<'_, anyhow::Result<Offer>> {
        let offers = self.0.iter().map(|(node, behaviour)| {
            let begin = Ok(bytes::Bytes::from_static(b"\0"));
            let broken = Err(RuntimeError::Refused("cable cut".into()));
            let tar: Tar = match behaviour {
                PeerBehaviour::Refuse => anyhow::bail!("node {node} is not ready"),
                PeerBehaviour::BreakOff => Box::pin(stream::iter([begin, broken])),
                PeerBehaviour::GoSilent => Box::pin(stream::iter([begin]).chain(stream::pending())),
                PeerBehaviour::SendAnother => image_archive("b:1"),
                PeerBehaviour::Send => image_archive("a:1"),
            };
            let node = (*node).to_owned();
            let access = Access::of(&[pull_secret("theirs")]);
            Ok(Offer { node, access, tar })
        });
        Box::pin(stream::iter(offers))
    }
}

fn pull_secret(uid: &str) -> PullSecret {
    let username = uid.into();
    let password = "p".into();
    let registry = "docker.io".into();
    PullSecret { uid: uid.into(), credentials: Credentials { username, password, registry } }
}

fn image_archive(name: &str) -> Tar {
    let manifest = json!([{"RepoTags": [name]}]).to_string();
    let mut tar = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_gnu();
    header.set_size(manifest.len() as u64);
    tar.append_data(&mut header, "manifest.json", manifest.as_bytes()).unwrap();
    Box::pin(stream::iter([Ok(tar.into_inner().unwrap().into())]))
}

#[tokio::test(start_paused = true)]
async fn after_a_broken_transfer_the_next_node_is_tried() {
    let failing = [
        ("x", PeerBehaviour::Refuse),
        ("y", PeerBehaviour::BreakOff),
        ("z", PeerBehaviour::GoSilent),
    ];
    let cases = [
        (vec![("n", PeerBehaviour::Send)], Ok("n")),
        ([&failing[..], &[("n", PeerBehaviour::Send)]].concat(), Ok("n")),
        (vec![("s", PeerBehaviour::SendAnother), ("n", PeerBehaviour::Send)], Ok("n")),
        (
            [&failing[..], &[("s", PeerBehaviour::SendAnother)]].concat(),
            Err("manifest for a:1 not found; node x is not ready; from node y: cable cut; from \
                 node z: the transfer timed out because the node stopped sending data; node s \
                 sent a different image than a:1"),
        ),
        (vec![], Err("manifest for a:1 not found")),
    ];
    for (others, expected) in cases {
        let images = Images::new(Arc::new(FakeRuntime::new()));
        let images = images.with_peers(Arc::new(ScriptedPeers(others)), PullRecords::default());
        let pulled = images.pull("a:1", Policy::IfNotPresent, &[], &|_| {}).await;
        let outcome =
            pulled.map(|pulled| pulled.node_copy.unwrap().node).map_err(|why| why.to_string());
        assert_eq!(outcome, expected.map(str::to_owned).map_err(str::to_owned));
        let noted = images.records.all().remove("docker.io/library/a:1");
        let noted = noted.map(|record| record.access);
        assert_eq!(noted, expected.ok().map(|_| Access::of(&[pull_secret("theirs")])));
    }
}

#[tokio::test]
async fn the_own_image_of_another_node_wins_against_the_registry() {
    struct Builders(ScriptedPeers);
    #[async_trait::async_trait]
    impl Peers for Builders {
        async fn offers(&self, name: &str, pod: &Access) -> BoxStream<'_, anyhow::Result<Offer>> {
            self.0.offers(name, pod).await
        }

        async fn own_offers(&self, name: &str) -> BoxStream<'_, anyhow::Result<Offer>> {
            self.0.offers(name, &Access::Everybody).await
        }
    }
    let cases = [
        ("a node has built it", Some(PeerBehaviour::Send), Policy::IfNotPresent, Some("n")),
        ("no node has built it", None, Policy::IfNotPresent, Some("registry")),
        ("the pod wants the registry", Some(PeerBehaviour::Send), Policy::Always, Some("registry")),
        ("the node is down", Some(PeerBehaviour::Refuse), Policy::IfNotPresent, None),
        ("the transfer fails", Some(PeerBehaviour::BreakOff), Policy::IfNotPresent, None),
    ];
    for (name, behaviour, policy, expected) in cases {
        let fake = Arc::new(FakeRuntime::new());
        fake.add_remote_image("a:1");
        let builders = ScriptedPeers(Vec::from_iter(behaviour.map(|behaviour| ("n", behaviour))));
        let images =
            Images::new(fake).with_peers(Arc::new(Builders(builders)), PullRecords::default());
        let obtained = images.pull("a:1", policy, &[], &|_| {}).await.ok();
        let source = obtained
            .map(|obtained| obtained.node_copy.map_or("registry".to_owned(), |copy| copy.node));
        assert_eq!(source.as_deref(), expected, "{name}");
    }
}

#[tokio::test]
async fn an_image_that_skiff_pulled_from_a_registry_is_no_own_image() {
    let fake = Arc::new(FakeRuntime::new());
    fake.add_image("built:1");
    fake.add_remote_image("pulled:1");
    let images = Images::new(fake);
    images.pull("pulled:1", Policy::IfNotPresent, &[], &|_| {}).await.unwrap();
    images.load(image_archive("loaded:1")).await.unwrap();
    let original = Some(Ownership::Original);
    for (name, expected) in
        [("built:1", original), ("loaded:1", original), ("pulled:1", None), ("missing:1", None)]
    {
        assert_eq!(images.ownership(name).await.unwrap(), expected, "{name}");
    }
}

#[test]
fn a_pulled_image_is_in_no_other_repository_after_a_rename() {
    let image = Image { remote_repositories: vec!["nginx".into()], ..Image::default() };
    assert!(name::is_in_repository_of("docker.io/library/nginx:1", &image));
    assert!(!name::is_in_repository_of("web:1", &image));
}

#[tokio::test]
async fn only_the_copy_of_an_own_image_is_offered_as_an_own_image() {
    for (source, expected) in
        [(ImageSource::CopyOfOwn, Some(Ownership::Copy)), (ImageSource::Node, None)]
    {
        let dir = tempfile::tempdir().unwrap();
        let fake = Arc::new(FakeRuntime::new());
        fake.add_image("a:1");
        let id = fake.image("a:1").await.unwrap().unwrap().id;
        let records = PullRecords::open(dir.path());
        records.brought("a:1", &id, Access::Everybody, Timestamp::now());
        records.record_origin(&id, source);
        let images = Images::new(fake).with_peers(Arc::new(Alone), PullRecords::open(dir.path()));
        assert_eq!(images.ownership("a:1").await.unwrap(), expected, "{source:?}");
    }
}

#[tokio::test]
async fn any_copy_replaces_the_own_image_of_a_node_that_is_down() {
    struct BuilderIsDown(ScriptedPeers);
    #[async_trait::async_trait]
    impl Peers for BuilderIsDown {
        async fn offers(&self, name: &str, pod: &Access) -> BoxStream<'_, anyhow::Result<Offer>> {
            self.0.offers(name, pod).await
        }

        async fn own_offers(&self, _: &str) -> BoxStream<'_, anyhow::Result<Offer>> {
            Box::pin(stream::iter([Err(anyhow::anyhow!("node builder is not ready"))]))
        }
    }
    let fake = Arc::new(FakeRuntime::new());
    fake.add_remote_image("a:1");
    let peers = BuilderIsDown(ScriptedPeers(vec![("n", PeerBehaviour::Send)]));
    let images = Images::new(fake).with_peers(Arc::new(peers), PullRecords::default());
    let pulled = images.pull("a:1", Policy::IfNotPresent, &[], &|_| {}).await.unwrap();
    assert_eq!(pulled.node_copy.as_ref().unwrap().node, "n");
}

#[tokio::test]
async fn pods_with_the_same_secrets_share_a_pull() {
    let cases = [
        ("none", vec![], vec![], 1),
        ("the same", vec![pull_secret("a")], vec![pull_secret("a")], 1),
        ("others", vec![pull_secret("a")], vec![pull_secret("b")], 2),
        ("none for one", vec![pull_secret("a")], vec![], 2),
    ];
    for (name, first_secrets, second_secrets, expected) in cases {
        let fake = Arc::new(FakeRuntime::new());
        fake.add_remote_image("a:1");
        let images = Images::new(fake.clone());
        // Hold the lock as a look-up would, so that both pulls have to wait.
        let slot = images.cache_slot("a:1");
        let guard = slot.lock().await;
        let on_progress = |_| {};
        let both = async {
            tokio::join!(
                images.pull("a:1", Policy::IfNotPresent, &first_secrets, &on_progress),
                images.pull("a:1", Policy::IfNotPresent, &second_secrets, &on_progress)
            )
        };
        let (both, ()) = tokio::join!(both, async { drop(guard) });
        both.0.unwrap();
        both.1.unwrap();
        let pulls = fake.calls().iter().filter(|call| call.starts_with("pull ")).count();
        assert_eq!(pulls, expected, "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn pods_that_start_together_share_a_look_up() {
    let fake = Arc::new(FakeRuntime::new());
    fake.add_image("a:1");
    let images = Images::new(fake.clone());
    for _ in 0..5 {
        assert!(images.local("a:1").await.unwrap().is_some());
    }
    assert_eq!(fake.calls(), ["image a:1"]);
    tokio::time::advance(LOOK_UP_CACHE_TTL).await;
    assert!(images.local("a:1").await.unwrap().is_some());
    assert_eq!(fake.calls().len(), 2);
}

#[tokio::test]
async fn only_a_successful_pull_opens_the_image_of_an_interrupted_one() {
    let fake = Arc::new(FakeRuntime::new());
    let images = Images::new(fake.clone());
    let right = [pull_secret("right")];
    images.record_start_of_pull_with_secret("a:1", &Access::of(&right)).unwrap();
    fake.add_image("a:1");
    let image = images.now("a:1").await.unwrap().unwrap();
    for secrets in [vec![], vec![pull_secret("wrong")]] {
        images.pull("a:1", Policy::IfNotPresent, &secrets, &|_| {}).await.unwrap_err();
        assert!(!images.access(&image).permits(&Access::of(&secrets)));
    }
    fake.add_remote_image("a:1");
    images.pull("a:1", Policy::IfNotPresent, &right, &|_| {}).await.unwrap();
    assert_eq!(images.access(&image), Access::of(&right));
}

#[tokio::test]
async fn the_users_image_is_neither_replaced_nor_restricted() {
    for in_registry in [true, false] {
        let fake = Arc::new(FakeRuntime::new());
        fake.add_image("a:1");
        if in_registry {
            fake.add_remote_image("a:1");
        }
        let others = Arc::new(ScriptedPeers(vec![("n", PeerBehaviour::Send)]));
        let images = Images::new(fake.clone()).with_peers(others, PullRecords::default());
        let pulled =
            images.pull("a:1", Policy::IfNotPresent, &[pull_secret("a")], &|_| {}).await.unwrap();
        assert_eq!(images.access(&pulled.image), Access::Everybody);
        assert!(!fake.calls().iter().any(|call| call.starts_with("load")));
    }
}

#[tokio::test]
async fn a_private_pull_needs_its_record_but_the_nodes_login_does_not() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("agent"), "no directory").unwrap();
    let fake = Arc::new(FakeRuntime::new());
    let logins = dir.path().join("config.json");
    fake.add_remote_image("a:1");
    let images = Images::new(fake).with_peers(Arc::new(Alone), PullRecords::open(dir.path()));
    let images = images.with_registry_credentials_file(logins.clone());
    let error =
        images.pull("a:1", Policy::IfNotPresent, &[pull_secret("a")], &|_| {}).await.unwrap_err();
    assert!(error.to_string().contains("cannot record"), "{error}");
    std::fs::write(logins, r#"{"auths": {"docker.io": {"auth": "dTpw"}}}"#).unwrap();
    let pulled =
        images.pull("a:1", Policy::IfNotPresent, &[pull_secret("a")], &|_| {}).await.unwrap();
    assert_eq!(images.access(&pulled.image), Access::Everybody);
}

#[tokio::test(start_paused = true)]
async fn a_local_image_does_not_wait_for_a_pull() {
    let fake = Arc::new(FakeRuntime::new());
    fake.add_image("a:1");
    let images = Images::new(fake);
    let _pull = images.cache_slot("a:1").lock_owned().await;
    let found = tokio::time::timeout(PEER_READ_TIMEOUT, images.local("a:1")).await;
    assert!(found.unwrap().unwrap().is_some());
}

#[tokio::test]
async fn damaged_records_open_no_image() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("agent")).unwrap();
    std::fs::write(dir.path().join("agent/images.json"), "{").unwrap();
    for start in ["first", "second"] {
        let fake = Arc::new(FakeRuntime::new());
        fake.add_image("a:1");
        let others = Arc::new(ScriptedPeers(vec![("n", PeerBehaviour::Send)]));
        let images = Images::new(fake.clone()).with_peers(others, PullRecords::open(dir.path()));
        assert!(images.unreadable_records_error().unwrap().contains("images.json"), "{start}");
        let image = images.now("a:1").await.unwrap().unwrap();
        images
            .pull("a:1", Policy::IfNotPresent, &[pull_secret("wrong")], &|_| {})
            .await
            .unwrap_err();
        assert_eq!(images.access(&image), Access::of([]), "{start}");
        fake.add_remote_image("a:1");
        images.pull("a:1", Policy::IfNotPresent, &[pull_secret("right")], &|_| {}).await.unwrap();
        assert_eq!(images.access(&image), Access::of(&[pull_secret("right")]), "{start}");
        images.load(image_archive("a:1")).await.unwrap();
        assert_eq!(images.access(&image), Access::Everybody, "{start}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_pull_does_not_withhold_the_users_image() {
    struct UnresponsivePeers;
    #[async_trait::async_trait]
    impl Peers for UnresponsivePeers {
        async fn offers(&self, _: &str, _: &Access) -> BoxStream<'_, anyhow::Result<Offer>> {
            Box::pin(stream::pending())
        }
    }
    let fake = Arc::new(FakeRuntime::new());
    let dir = tempfile::tempdir().unwrap();
    fake.add_image("a:1");
    let start = || {
        Images::new(fake.clone())
            .with_peers(Arc::new(UnresponsivePeers), PullRecords::open(dir.path()))
    };
    assert!(
        tokio::time::timeout(
            PEER_READ_TIMEOUT,
            start().pull("a:1", Policy::IfNotPresent, &[pull_secret("a")], &|_| {})
        )
        .await
        .is_err()
    );
    let images = start();
    let preloaded = images.now("a:1").await.unwrap().unwrap();
    assert_eq!(images.access(&preloaded), Access::Everybody);
    let pulled = Image { id: "sha256:other".into(), ..preloaded };
    assert_eq!(images.access(&pulled), Access::of([]));
}

#[tokio::test]
async fn pulling_an_unchanged_image_protects_it_from_garbage_collection() {
    let fake = Arc::new(FakeRuntime::new());
    let before = Timestamp::now();
    fake.add_remote_image("a:1");
    let images = Images::new(fake);
    images.pull("a:1", Policy::IfNotPresent, &[], &|_| {}).await.unwrap();
    images.records.used("a:1", Timestamp::UNIX_EPOCH);
    images.pull("a:1", Policy::IfNotPresent, &[], &|_| {}).await.unwrap();
    assert_eq!(images.remove_unused(before).await.unwrap(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_pull_outlasts_its_caller() {
    let fake = Arc::new(FakeRuntime::new());
    let others =
        Arc::new(ScriptedPeers(vec![("z", PeerBehaviour::GoSilent), ("n", PeerBehaviour::Send)]));
    let images = Images::new(fake).with_peers(others, PullRecords::default());
    let early = tokio::time::timeout(
        PEER_READ_TIMEOUT / 2,
        images.pull("a:1", Policy::IfNotPresent, &[], &|_| {}),
    )
    .await;
    assert!(early.is_err());
    tokio::time::sleep(PEER_READ_TIMEOUT).await;
    assert!(images.local("a:1").await.unwrap().is_some());
}

#[tokio::test]
async fn another_nodes_image_never_replaces_a_pulled_or_loaded_one() {
    for (origin, is_kept, collected) in [
        (ImageSource::Node, false, 1),
        (ImageSource::NodeOrLoaded, false, 0),
        (ImageSource::Registry, true, 1),
        (ImageSource::Loaded, true, 0),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let fake = Arc::new(FakeRuntime::new());
        fake.add_image("a:1");
        let id = fake.image("a:1").await.unwrap().unwrap().id;
        let records = PullRecords::open(dir.path());
        records.brought("a:1", &id, Access::Everybody, Timestamp::now());
        records.record_origin(&id, origin);
        // Reopen the records to check that the image's origin survives a restart of the agent.
        let others = Arc::new(ScriptedPeers(vec![("n", PeerBehaviour::Send)]));
        let images = Images::new(fake.clone()).with_peers(others, PullRecords::open(dir.path()));
        let copy =
            images.pull("a:1", Policy::Always, &[], &|_| {}).await.unwrap().node_copy.unwrap();
        assert_eq!(copy.registry_error.as_deref(), Some("manifest for a:1 not found"));
        assert_eq!(copy.is_kept, is_kept);
        assert_eq!(fake.calls().iter().any(|call| call.starts_with("load")), !is_kept);
        assert_eq!(images.remove_unused(Timestamp::MAX).await.unwrap(), collected, "{origin:?}");
    }
}

#[tokio::test]
async fn a_loaded_image_is_collected_only_without_its_tag() {
    let images = Images::new(Arc::new(FakeRuntime::new()));
    images.load(image_archive("a:1")).await.unwrap();
    assert_eq!(images.remove_unused(Timestamp::MAX).await.unwrap(), 0);
    let loaded = images.now("a:1").await.unwrap().unwrap().id;
    images.records.brought("a:1", "sha256:newer", Access::Everybody, Timestamp::now());
    assert!(images.records.removable_image_records().contains_key(&loaded));
}

#[tokio::test(start_paused = true)]
async fn a_load_ends_the_pull_of_its_name() {
    let others =
        Arc::new(ScriptedPeers(vec![("z", PeerBehaviour::GoSilent), ("n", PeerBehaviour::Send)]));
    let images =
        Images::new(Arc::new(FakeRuntime::new())).with_peers(others, PullRecords::default());
    let load = async {
        tokio::time::sleep(PEER_READ_TIMEOUT / 2).await;
        images.load(image_archive("a:1")).await.unwrap();
    };
    let (pulled, ()) = tokio::join!(images.pull("a:1", Policy::IfNotPresent, &[], &|_| {}), load);
    assert_eq!(pulled.unwrap_err().to_string(), "the image was loaded or removed during its pull");
}

#[tokio::test(start_paused = true)]
async fn a_removal_ends_the_first_pull_of_its_name() {
    let others =
        Arc::new(ScriptedPeers(vec![("z", PeerBehaviour::GoSilent), ("n", PeerBehaviour::Send)]));
    let images =
        Images::new(Arc::new(FakeRuntime::new())).with_peers(others, PullRecords::default());
    let remove = async {
        tokio::time::sleep(PEER_READ_TIMEOUT / 2).await;
        assert!(images.is_pulling("a:1"));
        images.remove("a:1").await.unwrap();
    };
    let (pulled, ()) = tokio::join!(images.pull("a:1", Policy::IfNotPresent, &[], &|_| {}), remove);
    pulled.unwrap_err();
    assert!(!images.is_pulling("a:1") && images.now("a:1").await.unwrap().is_none());
}

#[tokio::test]
async fn a_second_node_of_a_lab_records_its_own_login() {
    let fake = Arc::new(FakeRuntime::new());
    let lab = tempfile::tempdir().unwrap();
    std::fs::write(lab.path().join("lab.json"), "").unwrap();
    fake.add_remote_image("a:1");
    let mut secrets = Vec::new();
    for node in ["one", "two"] {
        let records = PullRecords::open(&lab.path().join(node));
        let images = Images::new(fake.clone()).with_peers(Arc::new(Alone), records);
        let pulled =
            images.pull("a:1", Policy::IfNotPresent, &[pull_secret(node)], &|_| {}).await.unwrap();
        secrets.push(pull_secret(node));
        assert_eq!(images.access(&pulled.image), Access::of(&secrets));
    }
}
