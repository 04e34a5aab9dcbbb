//! Tests of the store with etcd as its backend. The tests stop etcd, cut connections, and stop
//! other masters.

#![allow(clippy::unwrap_used)]

mod common;

use std::sync::Arc;
use std::time::Duration;

use crate::common::EtcdServer;
use bytes::Bytes;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, ExtendedKeyUsagePurpose, IsCa, KeyPair,
};
use skiff_store::{
    Compare, Draft, Entry, EtcdConfig, EtcdTls, Key, KeyRange, Revision, Store, StoreError, Txn,
    Write,
};
use skiff_test_needs::{ETCD, scaled, skipped};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

fn put_txn(name: &str, text: &str) -> Txn {
    put_txn_with_encryption(name, text, false)
}

fn put_txn_with_encryption(name: &str, text: &str, encrypted: bool) -> Txn {
    let bytes = Bytes::copy_from_slice(text.as_bytes());
    Txn::default().write(Write::Put(Key::from(name), Draft { bytes, revision_at: None, encrypted }))
}

fn all_entries(store: &Store) -> Vec<Arc<Entry>> {
    store.snapshot().range(&KeyRange::all()).cloned().collect()
}

async fn with_timeout<T>(work: impl Future<Output = T>) -> T {
    tokio::time::timeout(scaled(WAIT_TIMEOUT), work)
        .await
        .expect("the operation did not finish within the test's timeout")
}

async fn wait_until_leader(store: &Store) {
    with_timeout(store.leadership().wait_for(|leadership| leadership.is_leader)).await.unwrap();
}

/// A TCP proxy whose connections can be cut.
struct InterruptibleProxy {
    listener: Arc<TcpListener>,
    target: String,
    task: Option<tokio::task::JoinHandle<()>>,
}

impl InterruptibleProxy {
    async fn start_for_target(target: &str) -> Self {
        let listener = Arc::new(TcpListener::bind("127.0.0.1:0").await.unwrap());
        let mut proxy = Self { listener, target: target.to_owned(), task: None };
        proxy.start_forwarding();
        proxy
    }

    fn endpoint(&self) -> String {
        self.listener.local_addr().unwrap().to_string()
    }

    fn start_forwarding(&mut self) {
        let listener = self.listener.clone();
        let target = self.target.clone();
        self.task = Some(tokio::spawn(async move {
            let mut streams = JoinSet::new();
            loop {
                let (mut client, _) = listener.accept().await.unwrap();
                let mut server = TcpStream::connect(&target).await.unwrap();
                streams.spawn(async move {
                    tokio::io::copy_bidirectional(&mut client, &mut server).await
                });
            }
        }));
    }

    async fn cut_connections(&mut self) {
        let task = self.task.take().unwrap();
        task.abort();
        let _ = task.await;
    }
}

#[tokio::test]
async fn a_start_passes_a_member_that_accepts_and_never_answers() {
    if skipped(ETCD) {
        return;
    }
    let etcd = EtcdServer::start();
    let hung = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut config = etcd.config();
    config.endpoints.insert(0, hung.local_addr().unwrap().to_string());
    wait_until_leader(&Store::etcd(config).await.unwrap()).await;
}

#[tokio::test]
async fn watches_have_no_gap_after_a_restart_of_etcd() {
    if skipped(ETCD) {
        return;
    }
    let mut etcd = EtcdServer::start();
    let config = EtcdConfig { request_timeout: Duration::from_secs(3), ..etcd.config() };
    let store = Store::etcd(config).await.unwrap();
    wait_until_leader(&store).await;
    let before = store.revision();
    let mut watch = store.watch(KeyRange::prefix("k/"), before).unwrap();
    store.commit(put_txn("k/1", "before")).await.unwrap();

    etcd.kill();
    let error = store.commit(put_txn("k/2", "meanwhile")).await.unwrap_err();
    assert!(matches!(error, StoreError::Unavailable(_)) && error.is_retryable(), "{error}");
    assert!(matches!(store.snapshot_latest().await, Err(StoreError::Unavailable(_))));
    assert!(
        store.snapshot().get("k/1").is_some(),
        "the store must still serve its local copy while etcd is down"
    );
    with_timeout(store.leadership().wait_for(|leadership| leadership.leader.is_none()))
        .await
        .unwrap();

    etcd.restart();
    wait_until_leader(&store).await;
    let after = store.commit(put_txn("k/3", "after")).await.unwrap();
    let mut seen = Vec::new();
    while seen.last() != Some(&after.revision) {
        seen.extend(with_timeout(watch.next()).await.unwrap().iter().map(|event| event.revision));
    }
    assert_eq!(seen[0], Revision(before.0 + 1));
    assert!(seen.is_sorted() && seen.len() <= 3, "{seen:?}");
    assert_eq!(store.snapshot_latest().await.unwrap().get("k/3").unwrap().value, "after");
    store.close().await.unwrap();
}

#[tokio::test]
async fn one_of_two_masters_leads_and_both_see_all_writes() {
    if skipped(ETCD) {
        return;
    }
    let etcd = EtcdServer::start();
    let first = etcd.store().await;
    let second = Store::etcd(etcd.config()).await.unwrap();
    let term = first.leadership().borrow().term;
    let has_leader = |leadership: &skiff_store::Leadership| leadership.leader.is_some();
    with_timeout(second.leadership().wait_for(has_leader)).await.unwrap();
    assert!(!second.leadership().borrow().is_leader);

    first.commit(put_txn("a", "first")).await.unwrap();
    assert_eq!(second.snapshot_latest().await.unwrap().get("a").unwrap().value, "first");
    second.commit(put_txn("b", "second")).await.unwrap();
    first.snapshot_latest().await.unwrap();
    assert_eq!(all_entries(&first), all_entries(&second));

    let as_leader = |name: &str| put_txn(name, "led").when(Compare::Term(term));
    first.commit(as_leader("c")).await.unwrap();
    first.close().await.unwrap();
    wait_until_leader(&second).await;
    assert!(second.leadership().borrow().term > term);
    let error = second.commit(as_leader("d")).await.unwrap_err();
    assert!(
        matches!(error, StoreError::Deposed { term: ended_term } if ended_term == term),
        "{error}"
    );
    second.close().await.unwrap();
}

#[tokio::test]
async fn a_mirror_behind_a_compaction_reloads_and_tells_its_watches() {
    if skipped(ETCD) {
        return;
    }
    let etcd = EtcdServer::start();
    let window = Duration::from_millis(50);
    let compacting = EtcdConfig { history_window: window, ..etcd.config() };
    let leader = Store::etcd(compacting).await.unwrap();
    wait_until_leader(&leader).await;
    let mut proxy = InterruptibleProxy::start_for_target(&etcd.endpoint).await;
    let config = EtcdConfig { endpoints: vec![proxy.endpoint()], ..etcd.config() };
    let store = Store::etcd(config).await.unwrap();
    store.commit(put_txn("a", "old")).await.unwrap();
    let mut watch = store.watch(KeyRange::all(), store.revision()).unwrap();

    proxy.cut_connections().await;
    leader.commit(put_txn("gone", "soon")).await.unwrap();
    for n in 0..20 {
        tokio::time::sleep(scaled(window / 2)).await;
        leader.commit(put_txn("a", &n.to_string())).await.unwrap();
    }
    leader.commit(Txn::default().write(Write::Delete(Key::from("gone")))).await.unwrap();
    proxy.start_forwarding();

    let error = with_timeout(async {
        loop {
            match watch.next().await {
                Ok(_) => {}
                Err(error) => return error,
            }
        }
    })
    .await;
    assert!(matches!(error, StoreError::Compacted { .. }), "{error}");
    store.snapshot_latest().await.unwrap();
    assert_eq!(all_entries(&store), all_entries(&leader));
    let mut watch = store.watch(KeyRange::all(), store.revision()).unwrap();
    let committed = store.commit(put_txn("b", "new")).await.unwrap();
    assert_eq!(with_timeout(watch.next()).await.unwrap()[0].revision, committed.revision);
}

#[tokio::test]
async fn secrets_are_encrypted_and_another_key_is_refused() {
    if skipped(ETCD) {
        return;
    }
    let etcd = EtcdServer::start();
    let store = etcd.store().await;
    for n in 0..700 {
        store.commit(put_txn_with_encryption(&format!("s/{n}"), "TOP-SECRET", true)).await.unwrap();
    }
    store.commit(put_txn("p", "in the clear")).await.unwrap();
    store.close().await.unwrap();
    assert!(etcd.holds(b"in the clear") && !etcd.holds(b"TOP-SECRET"));

    let other = EtcdConfig { encryption_key: [2; 32], ..etcd.config() };
    let error = Store::etcd(other).await.unwrap_err();
    assert!(error.to_string().contains("another sealing key"), "{error}");
    // The store has so many keys that it must load them from etcd in more than one page.
    let store = etcd.store().await;
    assert_eq!(all_entries(&store).len(), 701);
    assert_eq!(store.snapshot().get("s/77").unwrap().value, "TOP-SECRET");
    // A store ignores the keys that another store writes to the same etcd under a different prefix.
    let other = EtcdConfig { prefix: "/other".into(), ..etcd.config() };
    let other = Store::etcd(other).await.unwrap();
    assert!(all_entries(&other).is_empty());
    let committed = other.commit(put_txn("a", "1")).await.unwrap();
    store.snapshot_latest().await.unwrap();
    assert!(store.revision() >= committed.revision);
    assert!(store.snapshot().get("a").is_none());
}

#[tokio::test]
async fn refusals_of_etcd_are_reported() {
    if skipped(ETCD) {
        return;
    }
    let etcd = EtcdServer::start();
    let config = EtcdConfig { max_txn_bytes: 4 << 20, ..etcd.config() };
    let store = Store::etcd(config).await.unwrap();
    let error = store.commit(put_txn("a", &"x".repeat(1_800_000))).await.unwrap_err();
    assert!(matches!(error, StoreError::EtcdRefused(_)), "{error}");
    let many = (0..200).fold(Txn::default(), |txn, n| {
        let [write] = put_txn(&format!("k{n}"), "").writes.try_into().unwrap();
        txn.write(write)
    });
    let error = store.commit(many).await.unwrap_err();
    assert!(matches!(error, StoreError::EtcdRefused(_)), "{error}");
    let unreachable = EtcdConfig::new(vec!["127.0.0.1:1".into()], [1; 32]);
    let error = Store::etcd(unreachable).await.unwrap_err();
    assert!(
        matches!(&error, StoreError::Unavailable(why) if why.contains("127.0.0.1:1")),
        "{error}"
    );
    // The store skips an endpoint that refuses connections, and uses the next endpoint.
    let endpoints = vec!["127.0.0.1:1".into(), etcd.endpoint.clone()];
    Store::etcd(EtcdConfig { endpoints, ..etcd.config() }).await.unwrap();
}

#[tokio::test]
async fn a_member_without_quorum_is_noticed() {
    if skipped(ETCD) {
        return;
    }
    let [first, mut second] = EtcdServer::start_pair();
    let leader = first.store().await;
    let follower = Store::etcd(first.config()).await.unwrap();
    let mut leadership = follower.leadership();
    with_timeout(leadership.wait_for(|leadership| leadership.leader.is_some())).await.unwrap();
    // Without the second member, etcd has no quorum. The connection to the first member stays open,
    // but delivers no events.
    second.kill();
    with_timeout(leadership.wait_for(|leadership| leadership.leader.is_none())).await.unwrap();
    drop(leader);
}

struct CertificateAuthority(CertifiedIssuer<'static, KeyPair>);

impl CertificateAuthority {
    fn new() -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self(
            CertifiedIssuer::self_signed(
                params,
                KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
            )
            .unwrap(),
        )
    }

    fn certificate_pem(&self) -> Vec<u8> {
        self.0.pem().into_bytes()
    }

    /// Issues a certificate for the loopback address. Returns the certificate and its private key,
    /// both in PEM format.
    fn issue_certificate(&self) -> (Vec<u8>, Vec<u8>) {
        let mut params = CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let certificate = params.signed_by(&key, &self.0).unwrap();
        (certificate.pem().into_bytes(), key.serialize_pem().into_bytes())
    }
}

#[tokio::test]
async fn tls_checks_both_sides() {
    if skipped(ETCD) {
        return;
    }
    let trusted = CertificateAuthority::new();
    let foreign = CertificateAuthority::new();
    let dir = tempfile::tempdir().unwrap();
    let (certificate, key) = trusted.issue_certificate();
    let file = |name: &str, content: Vec<u8>| {
        let path = dir.path().join(name);
        std::fs::write(&path, content).unwrap();
        path.to_str().unwrap().to_owned()
    };
    let ca = file("ca", trusted.certificate_pem());
    let certificate = file("crt", certificate);
    let key = file("key", key);
    let etcd = EtcdServer::start_tls(&[
        "--client-cert-auth",
        "--trusted-ca-file",
        &ca,
        "--cert-file",
        &certificate,
        "--key-file",
        &key,
    ]);
    let open = async |ca: &CertificateAuthority, identity: Option<&CertificateAuthority>| {
        let tls = EtcdTls {
            ca: ca.certificate_pem(),
            identity: identity.map(CertificateAuthority::issue_certificate),
        };
        let request_timeout = Duration::from_secs(5);
        Store::etcd(EtcdConfig { tls: Some(tls), request_timeout, ..etcd.config() }).await
    };
    let store = open(&trusted, Some(&trusted)).await.unwrap();
    store.commit(put_txn("a", "1")).await.unwrap();
    for (name, result) in [
        ("no certificate", open(&trusted, None).await),
        ("a foreign certificate", open(&trusted, Some(&foreign)).await),
        ("a foreign server", open(&foreign, Some(&trusted)).await),
    ] {
        assert!(matches!(result, Err(StoreError::Unavailable(_))), "{name}: {result:?}");
    }
    let nonsense = EtcdTls { ca: b"no PEM".to_vec(), identity: None };
    let error = Store::etcd(EtcdConfig { tls: Some(nonsense), ..etcd.config() }).await.unwrap_err();
    assert!(matches!(error, StoreError::Invalid(_)), "{error}");
}

#[tokio::test]
async fn reencrypted_values_need_only_the_new_key() {
    if skipped(ETCD) {
        return;
    }
    let etcd = EtcdServer::start();
    let store = etcd.store().await;
    store.commit(put_txn_with_encryption("before", "secret", true)).await.unwrap();
    store.use_key(&[2; 32]).await.unwrap();
    let after =
        store.commit(put_txn_with_encryption("after", "secret", true)).await.unwrap().revision;
    let new = EtcdConfig { encryption_key: [2; 32], ..etcd.config() };
    assert!(Store::etcd(new.clone()).await.is_err());

    let with_both_keys = EtcdConfig { decryption_keys: vec![[1; 32]], ..new.clone() };
    let restarted = Store::etcd(with_both_keys).await.unwrap();
    restarted.reencrypt().await.unwrap();
    let snapshot = Store::etcd(new).await.unwrap().snapshot();
    assert_eq!(snapshot.get("before").unwrap().value, "secret");
    assert_eq!(
        snapshot.get("after").unwrap().modified,
        after,
        "a value that already has the new key must not be written again"
    );
    let refused = Store::etcd(etcd.config()).await.unwrap_err();
    assert!(refused.to_string().contains("another sealing key"), "{refused}");
}
