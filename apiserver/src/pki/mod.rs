//! Manages the keys and certificates of the cluster. They are stored in `DATA/pki`, where `DATA` is
//! the data directory.
//!
//! | file | purpose |
//! |---|---|
//! | `ca.crt`, `ca.key` | the certificate authority (CA), which only a restore can replace |
//! | `apiserver.crt`, `.key` | server certificate of the API server |
//! | `apiserver-agent.crt`, `.key` | client certificate for connections to agents |
//! | `front-proxy-client.crt`, `.key` | client certificate for aggregated API servers, see [`front_proxy`] |
//! | `peer.crt`, `.key` | client certificate for connections to other masters' stores |
//! | `admin.crt`, `.key` | client certificate in the group `system:masters`, for `DATA/admin.kubeconfig` |
//! | `sa.key` | key that signs ServiceAccount tokens |
//! | `sealing.key` | key that encrypts Secrets in the store, see [`encryption_key()`] |
//! | `sealing.history` | all encryption keys so far; exists only after a key rotation |
//!
//! Leaf certificates are the certificates that a CA issues to servers and clients. They are checked
//! when the server starts, twice a day, and when the clock jumps. A leaf certificate is renewed in
//! three cases: its names have changed, less than a third of its validity is left, or it is not
//! valid yet. TLS reads the current certificate at every handshake, so a renewal needs no restart.
//! The administrator's certificate is also replaced when it has been revoked ([`revocation`]).

pub mod ca;
mod derived;
pub(crate) mod encryption_key;
pub mod files;
pub(crate) mod front_proxy;
pub mod kubeconfig;
pub mod merge;
pub(crate) mod mesh;
mod new_keys;
pub mod revocation;
mod sec1;
pub(crate) mod service_account;
pub(crate) mod signer;
pub mod tls;

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use jiff::Timestamp;
use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use skiff_client::{Credentials, RemoteError};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

pub use ca::{CertificateAuthority, Issued, Leaf};
pub use encryption_key::{encryption_key, read_encryption_key, read_key_history};
use files::Access;
pub use new_keys::NewKeys;
use revocation::storage::RevocationFile;
use revocation::{ClientCertificate, Revocations};
pub use service_account::ServiceAccountKey;
use tls::CurrentCertificate;

/// The server checks at this interval whether the leaf certificates need a renewal. The interval
/// can be long, because certificates are renewed months before they expire.
const RENEWAL_PERIOD: Duration = Duration::from_secs(12 * 3600);

/// This file in the data directory contains the URL of this master's API server. Skiff's commands
/// on the same machine read the file to find the API server.
pub const URL_FILE: &str = "api-url";

/// An error with keys or certificates.
#[derive(Debug, thiserror::Error)]
pub enum PkiError {
    /// A file cannot be read or written.
    #[error("{}: {source}", path.display())]
    File {
        /// The path of the file.
        path: PathBuf,
        /// The error that the operating system reported.
        source: io::Error,
    },
    /// A key or certificate file is damaged or missing, and Skiff must not replace it with a new
    /// one.
    #[error(
        "{}: {why}; restore it from a backup, or start a new cluster in another data directory",
        path.display()
    )]
    Damaged {
        /// The path of the damaged file.
        path: PathBuf,
        /// A description of what is wrong with the file.
        why: String,
    },
    /// An invalid certificate.
    #[error("certificate: {0}")]
    Certificate(String),
    /// The requested certificate cannot be issued, because it needs a feature that is not
    /// supported.
    #[error("a certificate with {0} is not supported")]
    Unsupported(&'static str),
    /// Generating a key or signing failed.
    #[error("cannot generate a key or certificate: {0}")]
    Generate(#[from] rcgen::Error),
    /// TLS refused the key or the certificate.
    #[error("tls: {0}")]
    Tls(#[from] rustls::Error),
    /// The kubeconfig cannot be written as YAML.
    #[error("kubeconfig: {0}")]
    Kubeconfig(#[from] skiff_text::yaml::Error),
}

/// The directory for the keys, and the names and addresses for the API server's certificate.
#[derive(Debug, Clone)]
pub struct PkiConfig {
    /// The data directory. Keys and certificates are stored in its subdirectory `pki`.
    pub data_dir: PathBuf,
    /// The address at which nodes and pods reach the API server.
    pub advertise: IpAddr,
    /// The cluster IP of the Service `default/kubernetes`.
    pub service_ip: IpAddr,
    /// The cluster's DNS domain.
    pub cluster_domain: String,
    /// Additional names and addresses for the certificate.
    pub names: Vec<String>,
}

/// The keys and certificates of a running API server.
pub struct Pki {
    config: PkiConfig,
    /// The machine's IP addresses, for the server certificate. The lock also prevents two renewals
    /// from writing the same files at the same time.
    addresses: Mutex<Vec<IpAddr>>,
    ca: CertificateAuthority,
    service_account: ServiceAccountKey,
    serving: Arc<CurrentCertificate>,
    agent_client: Arc<CurrentCertificate>,
    front_proxy_ca: CertificateAuthority,
    front_proxy: Arc<CurrentCertificate>,
    peer: Arc<CurrentCertificate>,
    verifier: Arc<tls::ClientVerifier>,
    revocations: watch::Sender<Revocations>,
}

impl Pki {
    /// Loads the keys and certificates from the data directory. Creates the missing ones, and
    /// renews certificates that expire soon. The server's certificate includes
    /// `machine_addresses`, until [`Self::set_addresses`] replaces them.
    pub fn open(config: PkiConfig, machine_addresses: &[IpAddr]) -> Result<Self, PkiError> {
        let now = skiff_util::clock::now();
        let dir = dir(&config.data_dir);
        files::ensure_dir(&dir)?;
        let ca = CertificateAuthority::open(&dir, now)?;
        let service_account = ServiceAccountKey::open(&dir.join("sa.key"))?;
        let serving = ensure_serving_certificate(
            &ca,
            &dir,
            &serving_certificate_spec(&config, machine_addresses),
            now,
        )?;
        let agent_client = ensure_leaf_certificate(
            &ca,
            &dir,
            "apiserver-agent",
            &agent_client_certificate_spec(),
            now,
        )?;
        let front_proxy_ca = front_proxy::derive_front_proxy_ca(&ca)?;
        let front_proxy = ensure_front_proxy_certificate(&front_proxy_ca, &dir, now)?;
        let peer = ensure_leaf_certificate(&ca, &dir, "peer", &peer_certificate_spec(), now)?;
        let verifier = tls::ClientVerifier::new(&ca)?;
        let revocations = RevocationFile::new(&config.data_dir, &ca).read()?;
        Ok(Self {
            revocations: watch::Sender::new(revocations),
            config,
            addresses: Mutex::new(machine_addresses.to_vec()),
            ca,
            service_account,
            serving: Arc::new(CurrentCertificate::new(&serving)?),
            agent_client: Arc::new(CurrentCertificate::new(&agent_client)?),
            front_proxy_ca,
            front_proxy: Arc::new(CurrentCertificate::new(&front_proxy)?),
            peer: Arc::new(CurrentCertificate::new(&peer)?),
            verifier: Arc::new(verifier),
        })
    }

    /// Returns the cluster's certificate authority.
    pub fn ca(&self) -> &CertificateAuthority {
        &self.ca
    }

    /// Returns the revocations that this master knows. Drop the result soon, because it holds a
    /// lock.
    pub fn revocations(&self) -> watch::Ref<'_, Revocations> {
        self.revocations.borrow()
    }

    /// Returns a receiver that is notified whenever this master learns of a revocation.
    pub(crate) fn revocation_changes(&self) -> watch::Receiver<Revocations> {
        self.revocations.subscribe()
    }

    /// Makes this master refuse the credentials that `revocations` cover.
    pub(crate) fn add_revocations(&self, revocations: &Revocations) {
        self.revocations.send_if_modified(|known| {
            let is_known = revocations.iter().all(|new| known.cover(&new.target, new.time));
            known.extend(revocations.iter());
            !is_known
        });
    }

    pub(crate) fn data_dir(&self) -> &Path {
        &self.config.data_dir
    }

    pub(crate) fn revocation_file(&self) -> RevocationFile {
        RevocationFile::new(&self.config.data_dir, &self.ca)
    }

    /// Returns the key that signs and verifies ServiceAccount tokens.
    pub fn service_account(&self) -> &ServiceAccountKey {
        &self.service_account
    }

    /// Returns the certificate of the cluster's CA as PEM. Agents use this certificate to verify
    /// that they are talking to this cluster.
    pub fn ca_pem(&self) -> &str {
        self.ca.certificate_pem()
    }

    /// The certificate of the front-proxy authority as PEM; see [`front_proxy`].
    pub fn front_proxy_ca_pem(&self) -> &str {
        self.front_proxy_ca.certificate_pem()
    }

    /// The API server's client certificate for aggregated API servers.
    pub(crate) fn front_proxy(&self) -> &Arc<CurrentCertificate> {
        &self.front_proxy
    }

    /// Returns the verifier that checks client certificates after the TLS handshake. See [`tls`].
    pub fn verifier(&self) -> &tls::ClientVerifier {
        &self.verifier
    }

    /// Returns the TLS configuration of the API server. Client certificates are optional. As in
    /// Kubernetes, an invalid client certificate does not fail the handshake, but the client's
    /// requests get a 401 response.
    pub fn server_config(&self) -> Result<Arc<rustls::ServerConfig>, PkiError> {
        tls::server_config(Arc::clone(&self.serving), Arc::clone(&self.verifier))
    }

    /// TLS configuration for connections to agents, with mutual authentication.
    pub(crate) fn agent_client_config(&self) -> Result<Arc<rustls::ClientConfig>, PkiError> {
        tls::client_config(&self.ca, Arc::clone(&self.agent_client), b"http/1.1")
    }

    /// Returns the TLS configuration for connections to the stores of other masters. These
    /// connections use the API server's port, and select the store's protocol with ALPN (TLS
    /// protocol negotiation).
    pub fn peer_client_config(&self) -> Result<Arc<rustls::ClientConfig>, PkiError> {
        tls::client_config(&self.ca, Arc::clone(&self.peer), tls::PEER_PROTOCOL)
    }

    /// Creates a client for the API of another master at `address`. The client authenticates as the
    /// user [`PEER_USER`].
    pub(crate) fn master_client(&self, address: SocketAddr) -> Result<kube::Client, RemoteError> {
        let server = http::Uri::builder().scheme("https").authority(address.to_string());
        let server = server.path_and_query("/").build().unwrap_or_default();
        let certificate = Credentials::Certificate(self.peer.clone());
        skiff_client::connect(server, self.ca.certificate().clone(), certificate, "skiff")
    }

    /// Writes the URL for the listening address `server` to [`URL_FILE`], and merges the
    /// administrator's credentials into `DATA/admin.kubeconfig`. Returns the path of the
    /// kubeconfig.
    ///
    /// If a user has damaged the kubeconfig, the file is left unchanged and a warning is logged.
    pub fn ensure_admin_kubeconfig(&self, server: SocketAddr) -> Result<PathBuf, PkiError> {
        let dir = dir(&self.config.data_dir);
        let _only_writer = self.addresses.lock();
        let revocations = self.revocations().clone();
        let admin = match read_unrevoked_admin(&self.ca, &dir, &revocations)? {
            Some(stored) => stored,
            None => {
                let issued =
                    self.ca.issue_after(&admin_leaf(), skiff_util::clock::now(), &revocations)?;
                save_certificate(&dir, "admin", &issued);
                issued
            }
        };
        let host = match server.ip() {
            IpAddr::V4(ip) if ip.is_unspecified() => IpAddr::V4(Ipv4Addr::LOCALHOST),
            IpAddr::V6(ip) if ip.is_unspecified() => IpAddr::V4(Ipv4Addr::LOCALHOST),
            ip => ip,
        };
        let url = format!("https://{}", SocketAddr::new(host, server.port()));
        let url_file = self.config.data_dir.join(URL_FILE);
        if let Err(error) = skiff_util::files::ensure(&url_file, url.as_bytes(), Access::Private) {
            // Only log the error, because a master must be able to start when its disk is full.
            tracing::warn!(%error, "cannot write {}", url_file.display());
        }
        let path = self.config.data_dir.join(kubeconfig::FILE);
        let login = merge::Login::Renewal(&admin);
        let entries =
            merge::Entries { server: &url, server_name: None, ca_pem: self.ca_pem(), login };
        if let Err(error) = entries.merge_into(&path) {
            if path.symlink_metadata().is_err() {
                return Err(PkiError::File { path, source: error });
            }
            tracing::warn!(
                %error,
                "cannot renew the administrator's credentials in {}; correct the file, or move it \
                 away",
                path.display()
            );
        }
        Ok(path)
    }

    /// Replaces the machine's addresses in the server's certificate.
    pub fn set_addresses(&self, addresses: Vec<IpAddr>) -> Result<(), PkiError> {
        *self.addresses.lock() = addresses;
        self.ensure_leaves(skiff_util::clock::now())
    }

    /// Renews each of the server's leaf certificates that needs a renewal, and uses the new
    /// certificates for later TLS handshakes.
    pub(crate) fn ensure_leaves(&self, now: Timestamp) -> Result<(), PkiError> {
        let dir = dir(&self.config.data_dir);
        let addresses = self.addresses.lock();
        let serving = ensure_serving_certificate(
            &self.ca,
            &dir,
            &serving_certificate_spec(&self.config, &addresses),
            now,
        )?;
        self.serving.replace(&serving)?;
        let agent = ensure_leaf_certificate(
            &self.ca,
            &dir,
            "apiserver-agent",
            &agent_client_certificate_spec(),
            now,
        )?;
        self.agent_client.replace(&agent)?;
        self.front_proxy.replace(&ensure_front_proxy_certificate(
            &self.front_proxy_ca,
            &dir,
            now,
        )?)?;
        let peer = ensure_leaf_certificate(&self.ca, &dir, "peer", &peer_certificate_spec(), now)?;
        self.peer.replace(&peer)
    }

    /// Regularly renews the certificates and the admin kubeconfig, until `cancel` is cancelled.
    /// `server` is the API server's address, which is written into the kubeconfig.
    pub(crate) async fn keep_fresh(&self, server: SocketAddr, cancel: CancellationToken) {
        loop {
            let timer = skiff_util::clock::WallTimer::start();
            let now = skiff_util::clock::now();
            if self.ca.is_due_for_renewal(now) {
                tracing::warn!(
                    "the CA's certificate is due for renewal; restart Skiff to renew it"
                );
            }
            let renewed = self
                .ensure_leaves(now)
                .and_then(|()| self.ensure_admin_kubeconfig(server).map(|_| ()));
            if let Err(error) = renewed {
                tracing::error!(%error, "cannot renew certificates, will try again");
            }
            let pause = timer.wait_until(skiff_util::clock::later(now, RENEWAL_PERIOD));
            if cancel.run_until_cancelled(pause).await.is_none() {
                return;
            }
        }
    }
}

/// Returns the subdirectory of `data_dir` that contains the keys and certificates.
pub fn dir(data_dir: &Path) -> PathBuf {
    data_dir.join("pki")
}

/// Returns the pin (fingerprint) of a CA, which is the SHA-256 hash of its certificate in
/// hexadecimal. Join tokens contain the pin, so that a joining machine can verify the CA.
pub fn pin(certificate: &[u8]) -> String {
    use std::fmt::Write;
    Sha256::digest(certificate).iter().fold(String::new(), |mut hex, byte| {
        // Writing to a string cannot fail.
        let _ = write!(hex, "{byte:02x}");
        hex
    })
}

/// Loads or issues the API server's certificate, and appends the CA's certificate to it. A joining
/// machine knows only the hash of the CA's certificate, so it must receive the certificate itself
/// in the TLS handshake.
fn ensure_serving_certificate(
    ca: &CertificateAuthority,
    dir: &Path,
    desired: &Leaf,
    now: Timestamp,
) -> Result<Issued, PkiError> {
    let mut serving = ensure_leaf_certificate(ca, dir, "apiserver", desired, now)?;
    serving.certificate_pem.push_str(ca.certificate_pem());
    Ok(serving)
}

fn ensure_front_proxy_certificate(
    ca: &CertificateAuthority,
    dir: &Path,
    now: Timestamp,
) -> Result<Issued, PkiError> {
    ensure_leaf_certificate(
        ca,
        dir,
        front_proxy::FRONT_PROXY_CLIENT,
        &front_proxy::client_certificate_spec(),
        now,
    )
}

/// Returns the desired contents of the API server's certificate. They include all DNS names and
/// addresses that clients can use to reach the server.
fn serving_certificate_spec(config: &PkiConfig, machine_addresses: &[IpAddr]) -> Leaf {
    let mut dns_names: Vec<String> =
        ["localhost", "kubernetes", "kubernetes.default"].into_iter().map(str::to_owned).collect();
    dns_names.push("kubernetes.default.svc".to_owned());
    dns_names.push(format!("kubernetes.default.svc.{}", config.cluster_domain));
    dns_names.extend(host_name());
    let mut addresses = vec![
        IpAddr::V4(Ipv4Addr::LOCALHOST),
        IpAddr::V6(Ipv6Addr::LOCALHOST),
        skiff_util::ip::Family::of(config.advertise).private(),
        config.advertise,
        config.service_ip,
    ];
    addresses.extend(machine_addresses);
    for name in &config.names {
        match name.parse() {
            Ok(address) => addresses.push(address),
            Err(_) => dns_names.push(name.clone()),
        }
    }
    Leaf::server("kube-apiserver", dns_names, addresses)
}

/// Contents of the administrator's certificate.
pub fn admin_leaf() -> Leaf {
    Leaf::client("kubernetes-admin", &["system:masters"])
}

/// Returns the administrator's certificate from the key directory `dir`. If that certificate is
/// missing, revoked or due for a renewal, issues a new certificate without saving it.
pub fn admin(
    ca: &CertificateAuthority,
    dir: &Path,
    revocations: &Revocations,
) -> Result<Issued, PkiError> {
    match read_unrevoked_admin(ca, dir, revocations)? {
        Some(stored) => Ok(stored),
        None => ca.issue_after(&admin_leaf(), skiff_util::clock::now(), revocations),
    }
}

/// Issues an administrator's certificate for one of Skiff's own commands. No revocation covers this
/// certificate, so it must never be saved or leave the process.
pub fn command_identity(ca: &CertificateAuthority) -> Result<Issued, PkiError> {
    ca.issue_dated(&admin_leaf(), skiff_util::clock::now(), revocation::IRREVOCABLE)
}

fn read_unrevoked_admin(
    ca: &CertificateAuthority,
    dir: &Path,
    revocations: &Revocations,
) -> Result<Option<Issued>, PkiError> {
    let stored =
        read_reusable_certificate(ca, dir, "admin", &admin_leaf(), skiff_util::clock::now())?;
    Ok(stored.filter(|admin| {
        ClientCertificate::from_pem(admin.certificate_pem.as_bytes())
            .is_ok_and(|certificate| !revocations.cover_certificate(&certificate))
    }))
}

fn agent_client_certificate_spec() -> Leaf {
    Leaf::client(AGENT_CLIENT_USER, &["system:masters"])
}

fn peer_certificate_spec() -> Leaf {
    Leaf::client(PEER_USER, &[])
}

/// A master connects to the stores of other masters with this user name. Only masters issue
/// certificates for this user. In the API, the user may read only two things: the scheduler's
/// explanations for pods, and a master's report about itself.
pub const PEER_USER: &str = "system:skiff:peer";

/// The API server connects to agents with this user name. Agents accept no other user.
pub(crate) const AGENT_CLIENT_USER: &str = "kube-apiserver-kubelet-client";

/// Returns the machine's host name in lower case. Returns `None` if the name cannot be read, or is
/// not allowed as a DNS name in a certificate.
fn host_name() -> Option<String> {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").ok()?.trim().to_lowercase();
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.');
    (!name.is_empty() && name.len() <= 253 && name.chars().all(is_allowed)).then_some(name)
}

/// Returns the certificate in the files `{name}.crt` and `{name}.key`. If the certificate is
/// missing, differs from `desired` or needs a renewal, issues and saves a new certificate instead.
fn ensure_leaf_certificate(
    ca: &CertificateAuthority,
    dir: &Path,
    name: &str,
    desired: &Leaf,
    now: Timestamp,
) -> Result<Issued, PkiError> {
    if let Some(stored) = read_reusable_certificate(ca, dir, name, desired, now)? {
        return Ok(stored);
    }
    let issued = ca.issue(desired, now)?;
    save_certificate(dir, name, &issued);
    Ok(issued)
}

/// Writes a certificate and its key to the files `{name}.crt` and `{name}.key`.
fn save_certificate(dir: &Path, name: &str, issued: &Issued) {
    let certificate_path = dir.join(format!("{name}.crt"));
    let key_path = dir.join(format!("{name}.key"));
    let saved =
        files::write(&key_path, issued.key_pem.as_bytes(), Access::Private).and_then(|()| {
            files::write(&certificate_path, issued.certificate_pem.as_bytes(), Access::Public)
        });
    if let Err(error) = saved {
        // Use the new certificate although it is not saved, because a full disk must not cause the
        // server's certificate to expire. The next check issues another certificate and tries to
        // save it.
        tracing::warn!(%error, "cannot save a new certificate, using it from memory");
    }
}

/// Reads the certificate and key in the files `{name}.crt` and `{name}.key`. Returns `None` if a
/// file is missing, or if the certificate needs a renewal.
fn read_reusable_certificate(
    ca: &CertificateAuthority,
    dir: &Path,
    name: &str,
    desired: &Leaf,
    now: Timestamp,
) -> Result<Option<Issued>, PkiError> {
    let read = |extension: &str| files::read(&dir.join(format!("{name}.{extension}")));
    let certificate_pem = read("crt")?;
    let key_pem = read("key")?;
    let Some((certificate_pem, key_pem)) = certificate_pem.zip(key_pem) else {
        return Ok(None);
    };
    let stored = Issued { certificate_pem, key_pem };
    let reason = ca
        .renewal_reason(&stored.certificate_pem, desired, now)
        .or_else(|| CurrentCertificate::new(&stored).err().map(|error| error.to_string()));
    let Some(why) = reason else { return Ok(Some(stored)) };
    tracing::info!(certificate = name, why, "renewing certificate");
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn test_pki_config(dir: &Path) -> PkiConfig {
        PkiConfig {
            data_dir: dir.to_owned(),
            advertise: "192.0.2.10".parse().unwrap(),
            service_ip: "10.96.0.1".parse().unwrap(),
            cluster_domain: "cluster.local".to_owned(),
            names: vec!["203.0.113.1".to_owned(), "api.example".to_owned()],
        }
    }

    #[test]
    fn certificates_are_renewed_only_for_a_new_address() {
        let dir = tempfile::tempdir().unwrap();
        let read = |name: &str| std::fs::read_to_string(dir.path().join("pki").join(name)).unwrap();
        drop(Pki::open(test_pki_config(dir.path()), &[]).unwrap());
        let serving = read("apiserver.crt");
        let agent = read("apiserver-agent.crt");
        drop(Pki::open(test_pki_config(dir.path()), &[]).unwrap());
        assert_eq!(read("apiserver.crt"), serving);

        let moved =
            PkiConfig { advertise: "192.0.2.11".parse().unwrap(), ..test_pki_config(dir.path()) };
        drop(Pki::open(moved, &[]).unwrap());
        assert_ne!(read("apiserver.crt"), serving);
        assert_eq!(read("apiserver-agent.crt"), agent);
    }

    #[test]
    fn the_certificate_follows_the_addresses_of_the_machine() {
        let dir = tempfile::tempdir().unwrap();
        let read = || std::fs::read_to_string(dir.path().join("pki/apiserver.crt")).unwrap();
        let late = vec!["198.51.100.1".parse().unwrap(), "2001:db8::1".parse().unwrap()];
        let pki = Pki::open(test_pki_config(dir.path()), &[]).unwrap();
        let first = read();
        pki.set_addresses(late.clone()).unwrap();
        let second = read();
        assert_ne!(second, first);
        drop(Pki::open(test_pki_config(dir.path()), &late).unwrap());
        assert_eq!(read(), second, "a restart keeps it");
    }

    #[test]
    fn mismatched_key_pairs_are_replaced() {
        let dir = tempfile::tempdir().unwrap();
        drop(Pki::open(test_pki_config(dir.path()), &[]).unwrap());
        let key = dir.path().join("pki/apiserver.key");
        std::fs::copy(dir.path().join("pki/admin.key"), &key).unwrap_or_default();
        std::fs::write(&key, CertificateAuthority::generate(Timestamp::now()).unwrap().key_pem)
            .unwrap();
        Pki::open(test_pki_config(dir.path()), &[]).unwrap();
    }
}
