//! `skiff kubeconfig`: creates a kubeconfig with administrator access, either for a user of this
//! machine or for another machine.
//!
//! Each run issues a new client certificate, because the master's own admin certificate may be
//! valid for only four more months. Nothing in the data directory changes.

mod revoke;

use std::fs;
use std::io::Write;
use std::os::fd::AsFd as _;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use clap::{Args, Subcommand};
use nix::unistd::{self, Uid, User};
use rustls::server::ParsedCertificate;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, ServerName};
use serde_json::Value;
use skiff_apiserver::pki;
use skiff_apiserver::pki::merge::{Entries, Login};
use skiff_lifecycle::advertised;

use crate::skiff::{access, cluster_dir};
pub(crate) use revoke::is_agent_upgraded;

/// A server name that is in the certificate of every master. No node can get a certificate for this
/// name.
pub(crate) const SERVER_NAME: &str = "kubernetes";

/// Flags of `skiff kubeconfig`.
#[derive(Debug, Args)]
pub(crate) struct KubeconfigArgs {
    /// Directory of the master or the lab [default: found automatically]
    ///
    /// A lab is a test cluster that `skiff lab up` has created. By default, Skiff uses this
    /// machine's master. If there is none, it uses the directory of the admin.kubeconfig in
    /// KUBECONFIG. If KUBECONFIG names no such file either, it uses the lab.
    #[arg(long, alias = "dir", global = true, value_name = "DIR", env = "SKIFF_DATA_DIR")]
    data_dir: Option<PathBuf>,
    /// URL at which the client reaches the master, such as a forwarded port [default: the master's
    /// address]
    ///
    /// The default is the loopback address if you pass --user, if the cluster is a lab, or if the
    /// master runs in Skiff's container.
    #[arg(long, value_name = "URL", value_parser = parse_server_url)]
    server: Option<http::Uri>,
    /// Merge the kubeconfig into ~/.kube/config of this local user, instead of printing it
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Name for the cluster, user and context entries [default: skiff, and skiff-admin for the
    /// user]
    ///
    /// Give each cluster its own name, so that the kubeconfigs of several clusters can be merged.
    #[arg(long, value_parser = clap::builder::NonEmptyStringValueParser::new())]
    name: Option<String>,
    #[command(subcommand)]
    action: Option<Action>,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Lock out a kubeconfig, a user, all administrators or a stolen node
    ///
    /// Within seconds, masters and agents refuse the credentials, and end their watches and
    /// streams. A revocation cannot be undone, but new credentials work at once.
    Revoke(revoke::RevokeArgs),
}

pub(crate) async fn run(args: KubeconfigArgs) -> anyhow::Result<()> {
    let dir = args.data_dir.unwrap_or_else(cluster_dir::find_cluster_dir);
    if let Some(Action::Revoke(revoke_args)) = args.action {
        ensure!(
            args.server.is_none() && args.user.is_none() && args.name.is_none(),
            "--server, --user and --name before `revoke` are flags for a new kubeconfig; write the \
             flags for a revocation after `revoke`"
        );
        return revoke::run(&dir, revoke_args).await;
    }
    let keys = access::find_keys_dir(&dir)?;
    let server = match (args.server, &args.user) {
        (Some(server), _) => server,
        // A local user gets the loopback URL, which still works if the machine's address changes.
        (None, Some(_)) => access::read_admin_credentials(&dir)?.server.parse()?,
        (None, None) => advertised_url(&dir).await?,
    };
    let ca = access::read_ca(&keys)?;
    let url = server.to_string();
    let revocations = access::known_revocations(&dir, &ca)?;
    let identity = ca.issue_after(&pki::admin_leaf(), skiff_util::clock::now(), &revocations)?;
    let entries = Entries {
        server: url.trim_end_matches('/'),
        // `tls-server-name` tells a client which name to expect in the master's certificate. Set it
        // only if the certificate does not cover the host in the URL. Old clients ignore the field,
        // so the kubeconfig should not depend on it without need.
        server_name: verify_certificate_covers_host(&keys, &server).is_err().then_some(SERVER_NAME),
        ca_pem: ca.certificate_pem(),
        login: match &args.name {
            Some(name) => Login::Named(name, &identity),
            None => Login::Admin(&identity),
        },
    };
    match &args.user {
        Some(name) => merge_for_local_user(name, &entries)?,
        None => {
            let text = skiff_text::yaml::write(&entries.merge(&Value::Null)?)?;
            print_privately(&text)?;
        }
    }
    let (_, expires) = pki::ca::lifetime(&identity.certificate_pem)?;
    // Print the notes as YAML comments. A script then gets a valid kubeconfig even if it captures
    // both stdout and stderr.
    eprintln!(
        "# This access ends on {}; run the same command again to renew it.",
        expires.strftime("%F")
    );
    let advice = "# If you lose this kubeconfig, run `skiff kubeconfig revoke --admins`.";
    eprintln!("{}", skiff_util::advice::complete(advice));
    Ok(())
}

/// Prints a text that contains a private key. If the output is redirected to a file, first makes
/// that file readable only by its owner, because a shell creates it readable by everybody.
fn print_privately(text: &str) -> std::io::Result<()> {
    let mut output = fs::File::from(std::io::stdout().as_fd().try_clone_to_owned()?);
    if output.metadata()?.is_file()
        && let Err(error) = output.set_permissions(fs::Permissions::from_mode(0o600))
    {
        eprintln!("# Cannot make this file private ({error}), so keep it in a private directory.");
    }
    output.write_all(text.as_bytes())
}

pub(crate) fn parse_server_url(text: &str) -> anyhow::Result<http::Uri> {
    let is_complete = |url: &http::Uri| {
        let host = url.host().unwrap_or_default();
        let has_only_host = url.authority().is_some_and(|authority| authority.as_str() == host);
        url.scheme_str() == Some("https")
            && !host.is_empty()
            && (has_only_host || url.port().is_some())
    };
    text.parse().ok().filter(is_complete).context("expected https://HOST:PORT")
}

/// Returns the URL at which other machines reach the master. A lab and Skiff's container serve only
/// their host, so for them the URL is a local one.
pub(crate) async fn advertised_url(dir: &Path) -> anyhow::Result<http::Uri> {
    if access::find_lab(dir)?.is_some() {
        return Ok(access::read_admin_credentials(dir)?.server.parse()?);
    }
    let master_address = advertised::of(&access::admin_client(dir)?)
        .await
        .context("cannot get the master's address; start the master, or give --server URL")?;
    if let Some(port) = crate::published::host_port_for(master_address.port()) {
        return Ok(format!("https://127.0.0.1:{port}").parse()?);
    }
    if advertised::is_useless(master_address.ip()) {
        eprintln!(
            "# Other machines cannot reach {master_address}; forward a port to it, and give \
             --server URL."
        );
    }
    Ok(format!("https://{master_address}").parse()?)
}

fn verify_certificate_covers_host(keys: &Path, server: &http::Uri) -> anyhow::Result<()> {
    let name = ServerName::try_from(server.host().unwrap_or_default().trim_matches(['[', ']']))?;
    let certificate = CertificateDer::from_pem_slice(&fs::read(keys.join("apiserver.crt"))?)?;
    Ok(rustls::client::verify_server_name(&ParsedCertificate::try_from(&certificate)?, &name)?)
}

/// Merges `entries` into the kubeconfig of the local user `name`.
///
/// The process permanently switches to that user first. So a symbolic link in the home directory
/// can lead only to files that the user may change anyway.
fn merge_for_local_user(name: &str, entries: &Entries<'_>) -> anyhow::Result<()> {
    let user = User::from_name(name)?
        .with_context(|| format!("this machine has no user {name:?}; correct --user"))?;
    if user.uid != Uid::effective() {
        unistd::initgroups(&std::ffi::CString::new(name)?, user.gid)
            .and_then(|()| unistd::setgid(user.gid))
            .and_then(|()| unistd::setuid(user.uid))
            .with_context(|| {
                format!(
                    "cannot act as {name}; run `{}`",
                    skiff_util::advice::repeat_with_sudo(&["KUBECONFIG"])
                )
            })?;
    }
    let dir = user.dir.join(".kube");
    let shown = dir.display();
    let context = merge_into_config_file(&dir, entries).with_context(|| {
        if !user.dir.exists() {
            return format!(
                "the home directory {} of {name} does not exist; create it, or leave out --user \
                 and give the printed kubeconfig to the user",
                user.dir.display()
            );
        }
        format!(
            "cannot update {shown}/config, which must be a kubeconfig that {name} may change; \
             correct its owner, or move it away"
        )
    })?;
    println!("skiff: wrote {shown}/config; its current context is {context}");
    Ok(())
}

/// Merges `entries` into the file `config` in `dir`. Returns the name of its current context.
fn merge_into_config_file(dir: &Path, entries: &Entries<'_>) -> anyhow::Result<String> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    Ok(entries.merge_into(&dir.join("config"))?["current-context"].to_string())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt, symlink};

    use super::*;

    #[test]
    fn any_url_verifies_and_a_linked_file_stays_linked() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let master_ip = [192, 0, 2, 1];
        let config = skiff_apiserver::Config::new(dir, (master_ip, 6443).into(), master_ip.into());
        skiff_apiserver::open_pki(&config, &[]).unwrap();
        let real = dir.join("real");
        fs::write(&real, "").unwrap();
        symlink(&real, dir.join("config")).unwrap();
        let identity = pki::Issued { certificate_pem: "cert".into(), key_pem: "key".into() };
        let entries = |server, server_name| Entries {
            server,
            server_name,
            ca_pem: "ca",
            login: Login::Admin(&identity),
        };
        for (url, name) in [("https://a.test", Some(SERVER_NAME)), ("https://[::1]:7443", None)] {
            let verified =
                verify_certificate_covers_host(&pki::dir(dir), &parse_server_url(url).unwrap());
            assert_eq!(verified.is_ok(), name.is_none());
            merge_into_config_file(dir, &entries(url, name)).unwrap();
            let mut file = kube::config::Kubeconfig::read_from(&real).unwrap();
            let cluster = file.clusters.remove(0).cluster.unwrap();
            assert_eq!(
                (cluster.server.as_deref(), cluster.tls_server_name.as_deref()),
                (Some(url), name)
            );
        }
        assert_eq!(real.metadata().unwrap().mode() & 0o777, 0o600);
        fs::remove_file(&real).unwrap();
        let _socket = std::os::unix::net::UnixListener::bind(&real).unwrap();
        let access = entries("https://a.test", None);
        assert!(
            merge_into_config_file(dir, &access)
                .unwrap_err()
                .to_string()
                .contains("not a regular file")
        );
        for url in ["", "a:6443", "http://a", "https://:6443", "https://a:", "https://a:99999"] {
            assert!(parse_server_url(url).is_err(), "{url}");
        }
    }
}
