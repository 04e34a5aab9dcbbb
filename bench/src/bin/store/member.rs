//! Starts the members of Skiff's store for the benchmark. As on a real master, each member is a
//! process with a data directory, a port and a certificate. The ports are on the loopback
//! interface.

use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use skiff_store::{Change, Contact, PeerConfig, Store, StoreConfig};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

const HOST: &str = "127.0.0.1";

/// The names of the files that contain the CA certificate, the certificate that all members share,
/// and the private key of that shared certificate.
const CERTIFICATE_FILES: [&str; 3] = ["authority.der", "member.der", "member.key"];

/// The TLS configuration of the members. All members use the same certificate, which a certificate
/// authority (CA) of the benchmark has signed.
pub(crate) struct MemberTls {
    server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
}

impl MemberTls {
    /// Creates a CA and the members' certificate, and saves them in `dir`, where the other members
    /// can read them.
    pub(crate) fn create(dir: &Path) -> anyhow::Result<Self> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let mut params = CertificateParams::new(vec![])?;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let authority = params.self_signed(&key)?;
        let member_key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let member = CertificateParams::new(vec![HOST.into()])?
            .signed_by(&member_key, &Issuer::new(params, key))?;
        let content =
            [authority.der().as_ref(), member.der().as_ref(), member_key.serialized_der()];
        for (name, bytes) in CERTIFICATE_FILES.into_iter().zip(content) {
            std::fs::write(dir.join(name), bytes)?;
        }
        Self::from_directory(dir)
    }

    /// Builds the TLS configuration from the certificates that `create` has saved in `dir`,
    /// possibly in another process.
    pub(crate) fn from_directory(dir: &Path) -> anyhow::Result<Self> {
        let [authority, member, key] = CERTIFICATE_FILES.map(|name| std::fs::read(dir.join(name)));
        let chain = vec![CertificateDer::from(member?)];
        let key = key?;
        let key = || PrivateKeyDer::try_from(key.clone()).map_err(anyhow::Error::msg);
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from(authority?))?;
        let roots = Arc::new(roots);
        let provider = Arc::new(skiff_http::crypto_provider());
        let verifier =
            WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone()).build()?;
        let server = ServerConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()?
            .with_client_cert_verifier(verifier)
            .with_single_cert(chain.clone(), key()?)?;
        let client = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_client_auth_cert(chain, key()?)?;
        Ok(Self { server: Arc::new(server), client: Arc::new(client) })
    }
}

/// Bootstraps a new Raft group whose only member runs in this process.
pub(crate) async fn bootstrap_group(dir: &Path, tls: &MemberTls) -> anyhow::Result<Store> {
    let listener = TcpListener::bind((HOST, 0)).await?;
    start_store_member(&dir.join("store-1"), tls, listener, None).await
}

/// The ID and the address under which a new member joins the Raft group.
#[derive(Debug, Clone, serde::Serialize, serde::Deserialize)]
pub(crate) struct Joining {
    id: u64,
    address: String,
}

impl Joining {
    /// Adds a new member to the Raft group as a learner, and returns the member's ID and address.
    /// The member's process is not started yet.
    pub(crate) async fn add_as_learner(group: &Store) -> anyhow::Result<Self> {
        let address = format!("{HOST}:{}", skiff_tests::free_port());
        let contact = Contact { address: address.clone(), name: String::new(), promote: true };
        let id = group.change_members(Change::AddLearner { id: 0, contact }).await?;
        Ok(Self { id, address })
    }

    /// Waits until the Raft group has promoted the new member to a voter.
    pub(crate) async fn wait_until_voter(&self, group: &Store) -> anyhow::Result<()> {
        let mut changed = group.members_changed();
        loop {
            changed.borrow_and_update();
            if group.members().iter().any(|member| member.id == self.id && member.voter) {
                return Ok(());
            }
            changed.changed().await?;
        }
    }

    /// Runs the member until its process is killed. Returns only if the member fails.
    pub(crate) async fn run(&self, dir: &Path, number: usize) -> anyhow::Result<()> {
        let listener = TcpListener::bind(&self.address)
            .await
            .context("cannot listen on the port that was reserved for the new member")?;
        let tls = MemberTls::from_directory(dir)?;
        let dir = dir.join(format!("store-{number}"));
        let store = start_store_member(&dir, &tls, listener, Some(self.id)).await?;
        Err(store.failed().await.into())
    }
}

/// Opens a member's store, and accepts connections from the other members on `listener`.
/// `joined_as` is the ID of a member that joins an existing Raft group.
async fn start_store_member(
    dir: &Path,
    tls: &MemberTls,
    listener: TcpListener,
    joined_as: Option<u64>,
) -> anyhow::Result<Store> {
    let contact = Contact {
        address: listener.local_addr()?.to_string(),
        name: String::new(),
        promote: false,
    };
    let peers = Some(PeerConfig { contact, tls: tls.client.clone(), moved: Vec::new() });
    let store =
        Store::open(StoreConfig { peers, joined_as, ..StoreConfig::new(dir, [1; 32]) }).await?;
    let acceptor = TlsAcceptor::from(tls.server.clone());
    // The task that accepts connections from the other members runs until the process exits.
    tokio::spawn({
        let store = store.clone();
        async move {
            while let Ok((tcp, _)) = listener.accept().await {
                let acceptor = acceptor.clone();
                let store = store.clone();
                tokio::spawn(async move {
                    if tcp.set_nodelay(true).is_ok()
                        && let Ok(stream) = acceptor.accept(tcp).await
                    {
                        // An error can be ignored, because the other member reconnects if its
                        // connection breaks.
                        let _ = store.accept_peer(stream).await;
                    }
                });
            }
        }
    });
    Ok(store)
}
