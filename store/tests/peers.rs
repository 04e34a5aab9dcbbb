//! Tests of members that keep their data on disk, and connect to each other over TLS on the
//! loopback interface. The tests cover joining, failures, changed addresses and forced new groups.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use rustls::RootCertStore;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use skiff_store::{
    Change, Contact, Draft, Key, PeerConfig, Store, StoreConfig, StoreError, Txn, Write,
};
use skiff_test_needs::scaled;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsAcceptor;

const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

/// The TLS configurations of the test members. All members share one certificate, which a test CA
/// has signed.
struct SharedTlsConfig {
    server: Arc<rustls::ServerConfig>,
    client: Arc<rustls::ClientConfig>,
}

impl SharedTlsConfig {
    fn new() -> Self {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let mut params = CertificateParams::new(vec![]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let certificate = params.self_signed(&key).unwrap();
        let issuer = Issuer::new(params, key);
        let leaf_key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let leaf = CertificateParams::new(vec!["127.0.0.1".into()]).unwrap();
        let leaf = leaf.signed_by(&leaf_key, &issuer).unwrap();
        let chain: Vec<CertificateDer<'static>> = vec![leaf.der().clone()];
        let key = || PrivateKeyDer::try_from(leaf_key.serialize_der()).unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(certificate.der().clone()).unwrap();
        let roots = Arc::new(roots);
        let provider = Arc::new(skiff_http::crypto_provider());
        let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone())
            .build()
            .unwrap();
        let server = rustls::ServerConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_client_cert_verifier(verifier)
            .with_single_cert(chain.clone(), key())
            .unwrap();
        let client = rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_client_auth_cert(chain, key())
            .unwrap();
        Self { server: Arc::new(server), client: Arc::new(client) }
    }

    async fn start_member(&self, dir: &Path) -> RunningMember {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        self.start_member_with(dir, listener, |_| ()).await
    }

    async fn start_member_with(
        &self,
        dir: &Path,
        listener: TcpListener,
        adjust: impl FnOnce(&mut StoreConfig),
    ) -> RunningMember {
        let address = listener.local_addr().unwrap();
        let mut config = StoreConfig::new(dir, [5; 32]);
        config.peers = Some(PeerConfig {
            contact: Contact {
                address: address.to_string(),
                name: dir.file_name().unwrap().to_string_lossy().into_owned(),
                promote: false,
            },
            tls: self.client.clone(),
            moved: Vec::new(),
        });
        // Truncate the log early, so that a member that joins needs a snapshot.
        config.snapshot_log_bytes = 16 << 10;
        config.request_timeout = Duration::from_secs(3);
        adjust(&mut config);
        let store = Store::open(config).await.unwrap();
        let acceptor = TlsAcceptor::from(self.server.clone());
        let accept_task = tokio::spawn({
            let store = store.clone();
            async move {
                loop {
                    let (tcp, _) = listener.accept().await.unwrap();
                    let acceptor = acceptor.clone();
                    let store = store.clone();
                    tokio::spawn(async move {
                        if let Ok(stream) = acceptor.accept(tcp).await {
                            let _ = store.accept_peer(stream).await;
                        }
                    });
                }
            }
        });
        RunningMember { store, address, accept_task }
    }
}

struct RunningMember {
    store: Store,
    address: SocketAddr,
    accept_task: JoinHandle<()>,
}

impl RunningMember {
    async fn stop(self) {
        self.accept_task.abort();
        self.store.close().await.unwrap();
    }

    /// Waits until `condition` is true for this member's store. After a timeout, panics with a
    /// message that includes `description`.
    async fn wait_until(&self, description: &str, condition: impl Fn(&Store) -> bool) {
        let began = Instant::now();
        while !condition(&self.store) {
            assert!(
                began.elapsed() < scaled(WAIT_TIMEOUT),
                "{description}: {:?}",
                self.store.members()
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    async fn put_with_retries(&self, key: &str, text: &str) -> u64 {
        timeout(scaled(WAIT_TIMEOUT), async {
            loop {
                match self.store.commit(encrypted_put_txn(key, text)).await {
                    Ok(committed) => return committed.revision.0,
                    Err(error) => assert!(error.is_retryable(), "{error}"),
                }
            }
        })
        .await
        .unwrap()
    }

    async fn get_with_retries(&self, key: &str) -> Option<String> {
        let snapshot = timeout(scaled(WAIT_TIMEOUT), async {
            loop {
                match self.store.snapshot_latest().await {
                    Ok(snapshot) => return snapshot,
                    Err(error) => assert!(error.is_retryable(), "{error}"),
                }
            }
        });
        let entry = snapshot.await.unwrap().get(key)?;
        Some(String::from_utf8(entry.value.to_vec()).unwrap())
    }
}

fn encrypted_put_txn(key: &str, text: &str) -> Txn {
    let bytes = Bytes::copy_from_slice(text.as_bytes());
    Txn::default()
        .write(Write::Put(Key::from(key), Draft { bytes, revision_at: None, encrypted: true }))
}

/// Starts a new member in `dir`, adds it to the group through `existing_member`, and waits until
/// the new member is a voter.
async fn join_as_voter(
    tls: &SharedTlsConfig,
    dir: &Path,
    existing_member: &RunningMember,
) -> RunningMember {
    // As with `skiff server --join`, the new member first chooses its address, and then gets its id
    // from the group.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let contact = Contact { address, name: String::new(), promote: true };
    let id =
        existing_member.store.change_members(Change::AddLearner { id: 0, contact }).await.unwrap();
    let member = tls.start_member_with(dir, listener, |config| config.joined_as = Some(id)).await;
    existing_member
        .wait_until("becomes a voter", |store| {
            store.members().iter().any(|member| member.id == id && member.voter)
        })
        .await;
    member
}

async fn start_group_of_three(tls: &SharedTlsConfig, dir: &Path) -> Vec<RunningMember> {
    let first = tls.start_member(&dir.join("1")).await;
    for n in 0..200 {
        first.put_with_retries(&format!("k{n}"), &"x".repeat(300)).await;
    }
    let second = join_as_voter(tls, &dir.join("2"), &first).await;
    let third = join_as_voter(tls, &dir.join("3"), &first).await;
    vec![first, second, third]
}

#[tokio::test(flavor = "multi_thread")]
async fn members_join_and_no_write_is_lost_with_one_of_them() {
    let dir = tempfile::tempdir().unwrap();
    let tls = SharedTlsConfig::new();
    let mut members = start_group_of_three(&tls, dir.path()).await;
    assert_eq!(members[2].get_with_retries("k199").await.unwrap().len(), 300);
    let revision = members[1].put_with_retries("a", "from the second").await;
    assert_eq!(members[2].get_with_retries("a").await.as_deref(), Some("from the second"));

    // Stop the first member, which is the leader.
    let leader = members.remove(0);
    leader.stop().await;
    assert_eq!(members[0].put_with_retries("a", "without the first").await, revision + 1);
    assert_eq!(members[1].get_with_retries("a").await.as_deref(), Some("without the first"));

    // The first member returns with a different address, and announces this address to the group.
    let first = tls.start_member(&dir.path().join("1")).await;
    assert_eq!(first.get_with_retries("a").await.as_deref(), Some("without the first"));
    let moved = first.address.to_string();
    members[0]
        .wait_until("the new address", |store| store.members()[0].contact.address == moved)
        .await;
    let digests = |members: &[&RunningMember]| -> Vec<_> {
        members.iter().map(|member| member.store.stats().digest).collect()
    };
    let all = digests(&[&first, &members[0], &members[1]]);
    assert!(all.iter().all(|digest| *digest == all[0]), "{all:?}");
    for member in members.into_iter().chain([first]) {
        member.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_was_removed_while_down_is_told() {
    let dir = tempfile::tempdir().unwrap();
    let tls = SharedTlsConfig::new();
    let mut members = start_group_of_three(&tls, dir.path()).await;
    members.pop().unwrap().stop().await;
    let removed = members[0].store.change_members(Change::Remove { id: 3 }).await;
    assert_eq!(removed, Ok(3));

    let returned = tls.start_member(&dir.path().join("3")).await;
    let error = timeout(scaled(WAIT_TIMEOUT), returned.store.failed())
        .await
        .expect("the member never learned that it was removed");
    assert_eq!(error, StoreError::Removed);
    let read = returned.store.snapshot_latest().await;
    assert!(matches!(read, Err(StoreError::Removed)), "{read:?}");
    // The return of the removed member does not disturb the remaining members.
    assert_eq!(members[1].get_with_retries("k7").await.unwrap().len(), 300);
    returned.accept_task.abort();
    for member in members {
        member.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn one_of_three_writes_only_after_forcing_a_new_group() {
    let dir = tempfile::tempdir().unwrap();
    let tls = SharedTlsConfig::new();
    for member in start_group_of_three(&tls, dir.path()).await {
        member.stop().await;
    }
    // Start only one of the three members. This member alone has no quorum.
    let first = tls.start_member(&dir.path().join("1")).await;
    let error =
        timeout(scaled(Duration::from_secs(15)), first.store.commit(encrypted_put_txn("a", "1")))
            .await
            .unwrap();
    assert!(
        matches!(error, Err(StoreError::Unavailable(_))),
        "one of three members must not be able to commit a write"
    );
    // Restart the member with `force_new_group`, so that it becomes the only member of a new group.
    first.stop().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let forced = tls
        .start_member_with(&dir.path().join("1"), listener, |config| config.force_new_group = true)
        .await;
    assert_eq!(forced.store.members().len(), 1);
    assert_eq!(forced.get_with_retries("k7").await.unwrap().len(), 300);
    assert!(
        forced.store.stats().compacted.0 > skiff_store::REVISION_GAP,
        "the new group must skip revisions, because the lost members may have been ahead"
    );
    forced.put_with_retries("a", "2").await;
    let group = forced.store.group();
    forced.stop().await;

    let restarted = tls.start_member(&dir.path().join("1")).await;
    assert_eq!((restarted.store.group(), restarted.store.members().len()), (group, 1));
    assert_eq!(restarted.get_with_retries("a").await.as_deref(), Some("2"));
    // A member that replaces a lost member gets a new id.
    let fourth = join_as_voter(&tls, &dir.path().join("4"), &restarted).await;
    let ids: Vec<_> = fourth.store.members().iter().map(|member| member.id).collect();
    assert_eq!(ids, [1, 4]);
    restarted.stop().await;
    fourth.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_is_forced_once() {
    let dir = tempfile::tempdir().unwrap();
    let tls = SharedTlsConfig::new();
    let first = tls.start_member(&dir.path().join("1")).await;
    let mut group = first.store.group();
    first.stop().await;
    // The flag may stay in a systemd unit, so that it is set again at every restart. Each case
    // gives whether the flag is set at one start, and whether that start must create a new group.
    let starts = [(true, true), (true, false), (true, false), (false, false), (true, true)];
    for (start, (flag, is_new)) in starts.into_iter().enumerate() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let set_flag = |config: &mut StoreConfig| config.force_new_group = flag;
        let member = tls.start_member_with(&dir.path().join("1"), listener, set_flag).await;
        let before = std::mem::replace(&mut group, member.store.group());
        assert_eq!(group != before, is_new, "start {start}");
        member.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn members_with_new_addresses_reconnect_after_one_is_told() {
    let dir = tempfile::tempdir().unwrap();
    let tls = SharedTlsConfig::new();
    for member in start_group_of_three(&tls, dir.path()).await {
        member.stop().await;
    }
    // All three members restart with new addresses. Only the first member is told the addresses of
    // the other two.
    let second = tls.start_member(&dir.path().join("2")).await;
    let third = tls.start_member(&dir.path().join("3")).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let moved = vec![(2, second.address.to_string()), (3, third.address.to_string())];
    let first = tls
        .start_member_with(&dir.path().join("1"), listener, |config| {
            config.peers.as_mut().unwrap().moved = moved;
        })
        .await;
    second.put_with_retries("a", "again").await;
    let members = [first, second, third];
    let addresses: Vec<_> = members.iter().map(|member| member.address.to_string()).collect();
    for member in &members {
        let has_new_addresses = |store: &Store| {
            store.members().iter().map(|member| &member.contact.address).eq(&addresses)
        };
        member.wait_until("the group notes the new addresses", has_new_addresses).await;
    }
    for member in members {
        member.stop().await;
    }
}
