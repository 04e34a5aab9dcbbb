//! Finds the credentials that commands such as `skiff status` use to connect to a cluster. The
//! cluster is identified by a directory: either a master's data directory or a lab's directory.
//!
//! The credentials come from the master's keys and not from `admin.kubeconfig`. That file belongs
//! to the user, who may point it at other users and clusters, or revoke it.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use kube::Client;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use skiff_api::kubeconfig::CLUSTERS;
use skiff_apiserver::pki::kubeconfig::{self, CLUSTER, Kubeconfig};
use skiff_apiserver::pki::revocation::Revocations;
use skiff_apiserver::pki::revocation::storage::RevocationFile;
use skiff_apiserver::pki::{self, CertificateAuthority, Issued};
use skiff_lab::{Lab, netns};
use skiff_util::files::is_same_place;

use crate::advice;

/// Creates an API client with the administrator's credentials for the cluster in `dir`.
pub(super) fn admin_client(dir: &Path) -> anyhow::Result<Client> {
    let admin = command_credentials(dir)?;
    client_for_user(&admin, &admin.server, "skiff")
}

/// Creates an API client with the administrator's credentials, which connects to the master at
/// `server`.
pub(super) fn admin_client_at(dir: &Path, server: &str) -> anyhow::Result<Client> {
    client_for_user(&command_credentials(dir)?, server, "skiff")
}

pub(super) fn client_for_user(
    user: &Kubeconfig,
    server: &str,
    program: &'static str,
) -> anyhow::Result<Client> {
    skiff_lifecycle::peers::client(server, &user.ca_pem, &user.identity, program)
}

/// Treats an API error with this HTTP status code as a success, so that a request can safely be
/// repeated.
pub(super) fn ignore_status_code(code: u16, result: kube::Result<()>) -> kube::Result<()> {
    match result {
        Err(kube::Error::Api(status)) if status.code == code => Ok(()),
        other => other,
    }
}

/// Returns the hash of the cluster's CA certificate. A join token contains this hash, so that a
/// joining node can authenticate the master.
pub(super) fn ca_certificate_hash(dir: &Path) -> anyhow::Result<String> {
    Ok(pki::pin(&ca_certificate(&read_admin_credentials(dir)?)?))
}

/// Reads the master's URL, the CA and the administrator's certificate. These credentials may be
/// written to a kubeconfig, because they can be revoked.
pub(super) fn read_admin_credentials(dir: &Path) -> anyhow::Result<Kubeconfig> {
    read_credentials(dir, |ca, keys| Ok(pki::admin(ca, keys, &known_revocations(dir, ca)?)?))
}

/// Returns credentials that no revocation can lock out. They must never leave this process.
pub(super) fn command_credentials(dir: &Path) -> anyhow::Result<Kubeconfig> {
    read_credentials(dir, |ca, _| Ok(pki::command_identity(ca)?))
}

/// Reads the revocations that are saved on this machine, so no master has to run. In a lab, it
/// reads the files of all masters, because one of them may have been down during a revocation.
pub(super) fn known_revocations(
    dir: &Path,
    ca: &CertificateAuthority,
) -> anyhow::Result<Revocations> {
    let mut dirs = vec![dir.to_owned()];
    if let Some(lab) = find_lab(dir)? {
        dirs.extend(lab.plan.masters().map(|master| lab.plan.data_dir(master)));
    }
    let mut known = Revocations::default();
    for dir in dirs {
        known.extend(RevocationFile::new(&dir, ca).read()?.iter());
    }
    Ok(known)
}

/// Reads the master's URL and the CA. `identity` gets the CA and the directory of the keys.
fn read_credentials(
    dir: &Path,
    identity: impl FnOnce(&CertificateAuthority, &Path) -> anyhow::Result<Issued>,
) -> anyhow::Result<Kubeconfig> {
    let keys = match find_keys_dir(dir) {
        Ok(keys) => keys,
        // The master's private keys cannot be read from `dir`. Perhaps `dir` contains only a copy
        // of `admin.kubeconfig`, or the user may read only that file. So try to take the
        // credentials from that file.
        Err(error) => {
            return read_single_cluster_kubeconfig(&dir.join(kubeconfig::FILE)).or(Err(error));
        }
    };
    let ca = read_ca(&keys)?;
    let server = match find_lab(dir)? {
        Some(lab) => format!("https://127.0.0.1:{}", lab.plan.port),
        None => master_url(dir, ca.certificate_pem())?,
    };
    Ok(Kubeconfig { server, ca_pem: ca.certificate_pem().into(), identity: identity(&ca, &keys)? })
}

/// Reads a kubeconfig with an embedded client certificate.
pub(super) fn read_kubeconfig_file(path: &Path) -> anyhow::Result<Kubeconfig> {
    let read = || anyhow::Ok(skiff_text::yaml::decode(&fs::read(path)?)?.parse::<Kubeconfig>()?);
    read().with_context(|| format!("cannot use {}", path.display()))
}

/// Whether a master has ever served the API with this data directory.
pub(super) fn is_master_dir(dir: &Path) -> bool {
    [pki::URL_FILE, kubeconfig::FILE].iter().any(|file| dir.join(file).exists())
}

/// Returns the directory with the cluster's keys. If there is none, the error tells the user what
/// to do.
pub(super) fn find_keys_dir(dir: &Path) -> anyhow::Result<PathBuf> {
    let of_lab = find_lab(dir)?.and_then(|lab| {
        let mut key_dirs = lab.plan.masters().map(|master| pki::dir(&lab.plan.data_dir(master)));
        key_dirs.find(|keys| keys.join("admin.crt").try_exists().unwrap_or(true))
    });
    let keys = of_lab.unwrap_or_else(|| pki::dir(dir));
    let shown = dir.display();
    match File::open(keys.join("ca.key")).map_err(|error| error.kind()) {
        Err(ErrorKind::PermissionDenied) => {
            let again = skiff_util::advice::repeat_with_sudo(&["KUBECONFIG"]);
            bail!("only root may read the keys in {shown}; run `{again}`")
        }
        Err(ErrorKind::NotFound) if dir.join("agent/pki").exists() => {
            bail!("{shown} belongs to a node; run this on a master")
        }
        Err(ErrorKind::NotFound) => {
            let file = dir.join(kubeconfig::FILE);
            let is_named =
                std::env::var_os("KUBECONFIG").is_some_and(|value| Path::new(&value) == file);
            if is_named && !file.exists() {
                bail!("{shown} contains no cluster: {}", advice::stale_kubeconfig_message(&file));
            }
            bail!(
                "{shown} contains no cluster; start one {}, or give the directory of an \
                 existing cluster with --data-dir",
                advice::how_to_start_cluster(dir)
            )
        }
        _ => Ok(keys),
    }
}

/// Returns the data directory of the master that has the cluster's keys. All directories of a lab
/// lead to the same master.
pub(super) fn find_master_dir(dir: &Path) -> Option<PathBuf> {
    Some(find_keys_dir(dir).ok()?.parent()?.to_owned())
}

/// Reads the CA from a directory of keys, without renewing the CA's certificate.
pub(super) fn read_ca(keys: &Path) -> anyhow::Result<CertificateAuthority> {
    let read = |name: &str| fs::read_to_string(keys.join(name));
    let open = || anyhow::Ok(CertificateAuthority::from_pem(&read("ca.crt")?, &read("ca.key")?)?);
    open().with_context(|| format!("cannot use the CA in {}", keys.display()))
}

/// Returns the lab whose directory is `dir`, if there is one.
///
/// If `dir` is the data directory of a master in a lab, that lab is returned, too. However, a
/// process inside that master's network namespace gets `None` for the master's directory.
pub(super) fn find_lab(dir: &Path) -> anyhow::Result<Option<Lab>> {
    let open = |dir: &Path| Lab::open(dir, Path::new("skiff"));
    if dir.join("lab.json").exists() {
        return Ok(Some(open(dir)?));
    }
    let current_namespace = Path::new("/proc/thread-self/ns/net");
    Ok(open(&dir.join("..")).ok().filter(|lab| {
        lab.plan.masters().any(|master| {
            is_same_place(dir, &lab.plan.data_dir(master))
                && !is_same_place(current_namespace, &netns::path(&master.namespace))
        })
    }))
}

fn master_url(dir: &Path, ca_pem: &str) -> anyhow::Result<String> {
    if let Some(url) = pki::files::read(&dir.join(pki::URL_FILE))? {
        return Ok(url.trim().to_owned());
    }

    // A data directory may have the URL only in `admin.kubeconfig`. A restart would write the
    // missing file, but `skiff check` runs before an upgrade, while the old master still serves.
    let file = kubeconfig::read(&dir.join(kubeconfig::FILE)).unwrap_or_default();
    let others = CLUSTERS.entries(&file).iter().filter_map(|entry| entry.get("cluster"));
    let mut clusters = CLUSTERS.get(&file, CLUSTER).into_iter().chain(others);
    let own_cluster = clusters.find(|cluster| kubeconfig::trusts(cluster, ca_pem));
    let url = own_cluster.and_then(|cluster| cluster.get("server")?.as_str());
    url.map(str::to_owned).with_context(|| {
        format!(
            "the master in {} has not recorded its URL; start or restart that master",
            dir.display()
        )
    })
}

fn read_single_cluster_kubeconfig(path: &Path) -> anyhow::Result<Kubeconfig> {
    ensure!(
        CLUSTERS.entries(&kubeconfig::read(path)?).len() == 1,
        "the kubeconfig must contain exactly one cluster"
    );
    read_kubeconfig_file(path)
}

fn ca_certificate(user: &Kubeconfig) -> anyhow::Result<CertificateDer<'static>> {
    CertificateDer::from_pem_slice(user.ca_pem.as_bytes()).context("the kubeconfig's CA is damaged")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn edits_of_the_kubeconfig_do_not_reach_the_commands() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let loopback = [127, 0, 0, 1];
        let config = skiff_apiserver::Config::new(dir, (loopback, 7443).into(), loopback.into());
        let pki = skiff_apiserver::open_pki(&config, &[]).unwrap();
        let renew = || pki.ensure_admin_kubeconfig((loopback, 7443).into()).unwrap();
        let path = renew();
        let parts = |credentials: Kubeconfig| {
            (credentials.server, credentials.ca_pem, credentials.identity.certificate_pem)
        };
        let expected = parts(read_kubeconfig_file(&path).unwrap());
        let mut file = kubeconfig::read(&path).unwrap();

        fs::write(&path, b"\xff: b: c").unwrap();
        assert_eq!(fs::read(renew()).unwrap(), b"\xff: b: c");
        assert_eq!(parts(read_admin_credentials(dir).unwrap()), expected, "a damaged file");

        let other = json!({"name": "kind", "cluster": {"server": "https://kind.test"}});
        file["clusters"].as_array_mut().unwrap().insert(0, other);
        file["users"].as_array_mut().unwrap().insert(0, json!({"name": "alice", "user": {}}));
        fs::write(&path, file.to_string()).unwrap();
        assert_eq!(parts(read_admin_credentials(dir).unwrap()), expected, "other entries");

        fs::remove_file(dir.join(pki::URL_FILE)).unwrap();
        assert_eq!(parts(read_admin_credentials(dir).unwrap()), expected, "no file with the URL");

        fs::remove_file(dir.join("pki/ca.key")).unwrap();
        assert!(read_admin_credentials(dir).is_err(), "nothing tells the two clusters apart");
        file["clusters"].as_array_mut().unwrap().remove(0);
        fs::write(&path, file.to_string()).unwrap();
        assert_eq!(parts(read_admin_credentials(dir).unwrap()), expected, "a copy without keys");
    }
}
