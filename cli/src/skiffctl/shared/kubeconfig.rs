//! Builds the client from the kubeconfig files and the flags that override them.
//!
//! The `kube` library parses the files, and its parser does not follow Kubernetes' YAML rules. A
//! credential plug-in may run twice for one command.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use hyper_util::client::proxy::matcher::Matcher;
use kube::Client;
use kube::config::{AuthInfo, Cluster, KubeConfigOptions, Kubeconfig, NamedCluster, NamedContext};
use nix::unistd::{AccessFlags, Uid, User, access};
use skiff_util::advice::{DATA_DIR, LAB_DIR, Scope, quote};

use crate::advice;
use crate::skiffctl::args::GlobalArgs;

/// The default path of the admin kubeconfig on a Skiff master.
const SKIFF_KUBECONFIG: &str = "/var/lib/skiff/admin.kubeconfig";

/// The file name of the admin kubeconfig in the directory of a master or a lab.
const ADMIN_FILE: &str = "admin.kubeconfig";

/// Messages often suggest `skiffctl` commands. This function records the flags that those commands
/// need to reach the same cluster and namespace as the running command.
pub(crate) fn record_flags_for_suggested_commands(global: &GlobalArgs) {
    let flags = [
        global.kubeconfig.as_ref().map(|file| format!(" --kubeconfig {}", quote(file))),
        non_empty(&global.context).map(|name| format!(" --context {}", quote(name))),
        non_empty(&global.cluster).map(|name| format!(" --cluster {}", quote(name))),
        non_empty(&global.user).map(|name| format!(" --user {}", quote(name))),
        non_empty(&global.server).map(|url| format!(" --server {}", quote(url))),
        global.given_namespace().map(|name| format!(" -n {}", quote(name))),
    ];
    let flags = flags.into_iter().flatten().collect();
    skiff_util::advice::declare(vec![Scope {
        commands: &["skiffctl"],
        needs_root: skiff_util::advice::is_root(),
        flags,
    }]);
}

/// Returns the client's configuration: the server's address, the credentials and the context's
/// namespace.
pub(crate) async fn resolve_client_config(global: &GlobalArgs) -> anyhow::Result<kube::Config> {
    let options = KubeConfigOptions {
        context: non_empty(&global.context),
        cluster: non_empty(&global.cluster),
        user: non_empty(&global.user),
    };
    let mut config = match load(global)? {
        Some(file) => kube::Config::from_custom_kubeconfig(
            validate_and_complete_kubeconfig(file, global)?,
            &options,
        )
        .await
        .context("the kubeconfig cannot be used")?,
        None if options.context.is_some()
            || options.cluster.is_some()
            || options.user.is_some() =>
        {
            diagnose_missing_kubeconfig(global)?;
            bail!(
                "--context, --cluster and --user need a kubeconfig, but no kubeconfig was \
                 found; specify one with --kubeconfig"
            )
        }
        None => match (&global.server, kube::Config::incluster()) {
            // Inside a pod, the pod's service account is used instead of a kubeconfig.
            (_, Ok(config)) => config,
            (Some(server), _) => kube::Config::new(server.parse()?),
            _ => {
                diagnose_missing_kubeconfig(global)?;
                check_read_permission(Path::new(SKIFF_KUBECONFIG), global)?;
                let lab = LAB_DIR.default_path().join(ADMIN_FILE);
                if lab.exists() {
                    check_read_permission(&lab, global)?;
                    bail!(
                        "no kubeconfig found; for the lab, run `export KUBECONFIG={}`",
                        lab.display()
                    );
                }
                bail!(
                    "no kubeconfig found; specify one with --kubeconfig (to print one, run \
                     `skiff kubeconfig` as root on a master), or start a cluster {}",
                    advice::how_to_start_cluster(DATA_DIR.default_path())
                )
            }
        },
    };
    override_config(&mut config, global)?;
    if config.proxy_url.is_some() {
        let read_variable = |name: &str| {
            let values = [name.to_owned(), name.to_lowercase()].map(std::env::var);
            values.into_iter().flatten().find(|text| !text.is_empty()).unwrap_or_default()
        };
        // `NO_PROXY` applies only to a proxy from `HTTPS_PROXY`, not to the `proxy-url` in the
        // kubeconfig.
        let is_from_environment =
            config.proxy_url == read_variable("HTTPS_PROXY").parse::<http::Uri>().ok();
        if is_from_environment && bypasses_proxy(&config.cluster_url, &read_variable("NO_PROXY")) {
            config.proxy_url = None;
        }
    }
    if let Some(url) = config.proxy_url.as_mut().filter(|url| url.port().is_none())
        && matches!(url.scheme_str(), Some("socks5" | "socks5h"))
        && let Some(proxy) = url.authority()
    {
        *url = format!("socks5://{proxy}:1080").parse()?;
    }
    Ok(config)
}

/// Builds the client. This runs the user's credential plug-in, which may ask for a login.
pub(crate) fn build_client(config: &kube::Config) -> anyhow::Result<Client> {
    skiff_client::connect_from_kubeconfig(config.clone(), None).or_else(|error| {
        match (&error, read_client_identity(config)) {
            (kube::Error::RustlsTls(_), Some(identity)) => {
                Ok(skiff_client::connect_from_kubeconfig(config.clone(), Some(identity))?)
            }
            // Do not print the original error. It contains the plug-in's environment variables,
            // which may be secrets.
            (kube::Error::Auth(kube::client::AuthError::AuthExecRun { out, .. }), _) => bail!(
                "the kubeconfig's credential plug-in failed ({}); log in again. {}",
                out.status,
                String::from_utf8_lossy(&out.stderr).trim()
            ),
            // This error's text includes its cause, so printing both would repeat the message.
            (kube::Error::Service(cause), _) => bail!("{cause}"),
            _ => Err(error.into()),
        }
    })
}

/// Returns an explanation for a 401 response if the user's certificate or token has expired.
/// Otherwise returns `None`.
pub(crate) fn expiry_advice(config: &kube::Config) -> Option<String> {
    let seconds = match read_client_identity(config) {
        Some(key) => {
            skiff_http::x509::parse(key.cert.first()?).ok()?.validity().not_after.timestamp()
        }
        None => {
            let user = serde_json::to_value(&config.auth_info).ok()?;
            // The second of a JWT's three parts contains the claims.
            let encoded_claims = user["token"].as_str()?.split('.').nth(1)?;
            let claims = BASE64_URL_SAFE_NO_PAD.decode(encoded_claims).ok()?;
            skiff_text::json::read(&claims).ok()?["exp"].as_i64()?
        }
    };
    let expired_at = jiff::Timestamp::from_second(seconds)
        .ok()
        .filter(|expiry| *expiry < skiff_util::clock::now())?;
    let fix = "to get a new kubeconfig, run `skiff kubeconfig` or `skiff user add NAME` as root on a \
         master";
    Some(format!("the kubeconfig expired on {}; {fix}", expired_at.strftime("%F")))
}

/// Returns `true` if `server` must be reached without the proxy from `HTTPS_PROXY`. `exceptions` is
/// the value of `NO_PROXY`. The `kube` library itself would use the proxy for every server.
fn bypasses_proxy(server: &http::Uri, exceptions: &str) -> bool {
    let host = server.host().unwrap_or_default().trim_matches(['[', ']']);
    // kubectl also accepts the forms `HOST:PORT` and `*.DOMAIN`. hyper's `Matcher` does not, so
    // convert them first.
    let port = format!(":{}", server.port_u16().unwrap_or(443));
    let entries = Vec::from_iter(exceptions.split(',').map(str::trim).map(|entry| {
        let entry = entry.strip_suffix(&port).unwrap_or(entry).trim_matches(['[', ']']);
        entry.strip_prefix("*.").unwrap_or(entry)
    }));
    let rules = Matcher::builder().https("http://proxy").no(entries.join(",")).build_lossy();
    host == "localhost"
        || host.parse::<std::net::IpAddr>().is_ok_and(|address| address.is_loopback())
        || entries.contains(&"*")
        || rules.intercept(server).is_none()
}

/// Returns the value of a flag or a kubeconfig field. An empty value counts as not set.
fn non_empty(flag: &Option<String>) -> Option<String> {
    flag.clone().filter(|text| !text.is_empty())
}

/// Checks that the kubeconfig contains the user from `--user`. Also adds an empty context if
/// `--server` or `--cluster` is set and the kubeconfig has no current context. The flag alone is
/// then enough.
fn validate_and_complete_kubeconfig(
    mut file: Kubeconfig,
    global: &GlobalArgs,
) -> anyhow::Result<Kubeconfig> {
    if let Some(user) = non_empty(&global.user)
        && file.auth_infos.iter().all(|known| known.name != user)
    {
        bail!(
            "the kubeconfig has no user {user:?}; `skiffctl config get-users` lists the \
             available users"
        );
    }
    let server = non_empty(&global.server);
    if file.current_context.is_none() && (server.is_some() || non_empty(&global.cluster).is_some())
    {
        let cluster = Some(Cluster { server, ..Default::default() });
        file.clusters.push(NamedCluster { cluster, ..Default::default() });
        file.contexts
            .push(NamedContext { context: Some(Default::default()), ..Default::default() });
        file.current_context = Some(String::new());
    }
    Ok(file)
}

/// Reads the user's client certificate and private key. Like kubectl, this function accepts more
/// formats than the `kube` library does.
fn read_client_identity(config: &kube::Config) -> Option<rustls::sign::CertifiedKey> {
    let user = serde_json::to_value(&config.auth_info).ok()?;
    let read = |field: &str| match user[format!("{field}-data")].as_str() {
        Some(data) => skiff_text::json::base64(data),
        None => std::fs::read(user[field].as_str()?).ok(),
    };
    skiff_http::read_identity(&read("client-certificate")?, &read("client-key")?).ok()
}

/// Applies the flags that replace entries of the kubeconfig.
fn override_config(config: &mut kube::Config, global: &GlobalArgs) -> anyhow::Result<()> {
    if let Some(server) = non_empty(&global.server) {
        config.cluster_url =
            server.parse().with_context(|| format!("--server {server:?} is not a URL"))?;
        config.tls_server_name = None;
    }
    if let Some(path) = &global.certificate_authority {
        config.root_cert_file = Some(path.clone());
        config.root_cert = None;
        config.accept_invalid_certs = false;
    }
    config.accept_invalid_certs =
        global.insecure_skip_tls_verify.unwrap_or(config.accept_invalid_certs);
    config.tls_server_name = non_empty(&global.tls_server_name).or(config.tls_server_name.take());
    let user = &mut config.auth_info;
    // Remove the line break at the end of a token file. The `kube` library would send it as part of
    // the token.
    if let Some(Ok(text)) = user.token_file.as_ref().map(std::fs::read_to_string)
        && text.ends_with('\n')
    {
        user.token = Some(text.trim().to_owned().into());
    }
    if let Some(token) = &global.token {
        drop_credentials(user);
        user.token = Some(token.clone().into());
    }
    let text = |path: &PathBuf| path.display().to_string();
    if let Some(path) = &global.client_certificate {
        user.client_certificate = Some(text(path));
        user.client_certificate_data = None;
    }
    if let Some(path) = &global.client_key {
        user.client_key = Some(text(path));
        user.client_key_data = None;
    }
    if non_empty(&user.client_certificate).or(non_empty(&user.client_certificate_data)).is_some() {
        // Disable the credential plug-in. The `kube` library would prefer the plug-in's certificate
        // to this certificate, and would then act as another user.
        user.exec = None;
    }
    let as_user = non_empty(&global.as_user);
    if as_user.is_none() && (!global.as_group.is_empty() || non_empty(&global.as_uid).is_some()) {
        bail!("--as-group and --as-uid can only be used together with --as");
    }
    user.impersonate = as_user.or(user.impersonate.take());
    user.impersonate_uid = non_empty(&global.as_uid).or(user.impersonate_uid.take());
    if !global.as_group.is_empty() {
        user.impersonate_groups = Some(global.as_group.clone());
    }
    choose_scheme_and_protect_credentials(config)
}

/// Adds a scheme to a server address that has none: `https` if the configuration has TLS settings,
/// and `http` otherwise. Removes the credentials if the connection does not use TLS.
fn choose_scheme_and_protect_credentials(config: &mut kube::Config) -> anyhow::Result<()> {
    let user = &mut config.auth_info;
    if config.cluster_url.scheme().is_none() {
        let has_authority = config.root_cert.is_some() || config.root_cert_file.is_some();
        let has_identity =
            user.client_certificate.is_some() || user.client_certificate_data.is_some();
        let uses_tls = has_authority || has_identity || config.accept_invalid_certs;
        let scheme = if uses_tls { "https" } else { "http" };
        config.cluster_url = format!("{scheme}://{}", config.cluster_url).parse()?;
    }
    if config.cluster_url.scheme_str() != Some("https") {
        drop_credentials(user);
    }
    Ok(())
}

/// Removes all credentials of `user`, and keeps only the impersonation settings.
fn drop_credentials(user: &mut AuthInfo) {
    *user = AuthInfo {
        impersonate: user.impersonate.take(),
        impersonate_uid: user.impersonate_uid.take(),
        impersonate_user_extra: user.impersonate_user_extra.take(),
        impersonate_groups: user.impersonate_groups.take(),
        ..Default::default()
    };
}

/// Returns the paths of the kubeconfig files. They come from the first of these sources that is
/// available: `--kubeconfig`, the `KUBECONFIG` variable, `~/.kube/config`, or the admin kubeconfig
/// of a master.
pub(crate) fn kubeconfig_paths(global: &GlobalArgs) -> Vec<PathBuf> {
    if let Some(path) = &global.kubeconfig {
        return vec![path.clone()];
    }
    if let Some(paths) = kubeconfig_variable() {
        return std::env::split_paths(&paths).filter(|path| !path.as_os_str().is_empty()).collect();
    }
    let home = std::env::var_os("HOME").map(|home| PathBuf::from(home).join(".kube/config"));
    let skiff = PathBuf::from(SKIFF_KUBECONFIG);
    match home {
        Some(home) if home.exists() || !skiff.exists() => vec![home],
        _ => vec![skiff],
    }
}

/// Loads and merges the kubeconfig files. Returns `None` if no file exists.
pub(crate) fn load(global: &GlobalArgs) -> anyhow::Result<Option<Kubeconfig>> {
    let read = |path: &Path| {
        check_read_permission(path, global)?;
        // Treat an empty `current-context` as not set, so that it does not override the current
        // context of a later file.
        Kubeconfig::read_from(path)
            .map(|file| Kubeconfig { current_context: non_empty(&file.current_context), ..file })
            .with_context(|| format!("cannot read the kubeconfig {}", path.display()))
    };
    if let Some(path) = &global.kubeconfig {
        return read(path).map(Some);
    }
    let mut merged: Option<Kubeconfig> = None;
    // `KUBECONFIG` may list files that do not exist yet. Skip those files.
    for path in kubeconfig_paths(global).iter().filter(|path| path.exists()) {
        let file = read(path)?;
        merged = Some(match merged {
            Some(earlier) => earlier.merge(file)?,
            None => file,
        });
    }
    Ok(merged)
}

/// Looks for the reason why no kubeconfig was found. Fails if the user may not read one of the
/// paths. Also fails if `KUBECONFIG` is set but refers to no existing file.
fn diagnose_missing_kubeconfig(global: &GlobalArgs) -> anyhow::Result<()> {
    // A file seems to be missing if the user may not enter its directory, so check the permissions
    // first.
    kubeconfig_paths(global).iter().try_for_each(|path| check_read_permission(path, global))?;
    match kubeconfig_variable() {
        Some(files) => bail!(advice::stale_kubeconfig_message(Path::new(&files))),
        None => Ok(()),
    }
}

/// The value of `KUBECONFIG`, unless it is empty.
fn kubeconfig_variable() -> Option<std::ffi::OsString> {
    std::env::var_os("KUBECONFIG").filter(|paths| !paths.is_empty())
}

/// Fails with advice if the user may not read the kubeconfig at `path`. The check does not open the
/// file, because the file may be a pipe that can be read only once.
fn check_read_permission(path: &Path, global: &GlobalArgs) -> anyhow::Result<()> {
    if access(path, AccessFlags::R_OK) == Err(nix::errno::Errno::EACCES) {
        bail!(
            "cannot read the kubeconfig {}: permission denied; {}",
            path.display(),
            unreadable_kubeconfig_advice(
                path,
                global.kubeconfig.is_some(),
                kubeconfig_variable().is_some()
            )
        );
    }
    Ok(())
}

/// Returns advice for a user who may not read the kubeconfig at `path`. `--kubeconfig` and
/// `KUBECONFIG` take precedence over a new `~/.kube/config`. So if they are set, the advice says to
/// remove them.
fn unreadable_kubeconfig_advice(path: &Path, has_flag: bool, has_variable: bool) -> String {
    let path = std::path::absolute(path).unwrap_or_default();
    let Some(dir) = path.parent().filter(|_| path.ends_with(ADMIN_FILE)) else {
        return "correct its owner and permissions, or specify another kubeconfig with --kubeconfig".to_owned();
    };
    if let Some(shell) = advice::lesson_command(dir, "shell") {
        return format!("`{shell}` opens a shell for the lesson");
    }
    let user = User::from_uid(Uid::effective()).ok().flatten();
    let give = advice::give_access_command(dir, &user.map_or("USER".to_owned(), |user| user.name));
    let unset = if has_variable { " && unset KUBECONFIG" } else { "" };
    let flag = if has_flag { "; then leave out --kubeconfig" } else { "" };
    format!("`{give}{unset}` writes your own kubeconfig to ~/.kube/config{flag}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unreadable_file_has_advice_for_its_kind() {
        for (path, expected) in [
            ("/var/lib/skiff-learn/lab/admin.kubeconfig", " learn shell"),
            ("/a lab/admin.kubeconfig", " --data-dir '/a lab' && unset KUBECONFIG`"),
            ("/home/ann/.kube/config", "correct its owner"),
        ] {
            let advice = unreadable_kubeconfig_advice(Path::new(path), false, true);
            assert!(advice.contains(expected), "{advice}");
        }
    }

    #[test]
    fn an_expired_token_is_named_with_its_date() {
        for (seconds, expected) in [(86_400_i64, Some(true)), (99_999_999_999, None)] {
            let claims = BASE64_URL_SAFE_NO_PAD.encode(format!(r#"{{"exp":{seconds}}}"#));
            let mut config = kube::Config::new("https://a.test".parse().unwrap());
            config.auth_info.token = Some(format!("a.{claims}.c").into());
            assert_eq!(
                expiry_advice(&config).map(|advice| advice.contains("on 1970-01-02")),
                expected
            );
        }
    }

    #[test]
    fn a_damaged_token_is_reported_once() {
        let mut config = kube::Config::new("https://a.test".parse().unwrap());
        config.auth_info.token = Some("a\nb".into());
        let message = format!("{:#}", build_client(&config).err().unwrap());
        assert!(message.starts_with("the token is damaged"), "{message}");
        assert_eq!(message.matches("damaged").count(), 1, "{message}");
    }

    #[test]
    fn loopback_and_exceptions_need_no_proxy() {
        for (host, expected) in [
            ("127.0.0.1", true),
            ("[::1]", true),
            ("10.1.2.3", true),
            ("a.lan", true),
            ("a.test", false),
            ("b.test", true),
            ("a.c.test", true),
            ("[fd00::1]", true),
        ] {
            let server = format!("https://{host}:6443").parse().unwrap();
            let exceptions = "10.0.0.0/8,.lan,a.test:443, b.test:6443,*.c.test,[fd00::1]:6443";
            assert_eq!(bypasses_proxy(&server, exceptions), expected, "{host}");
            assert!(bypasses_proxy(&server, "a,*"), "{host}");
        }
    }

    #[test]
    fn a_certificate_replaces_the_plug_in() {
        for certificate in [None, Some(PathBuf::from("a.crt"))] {
            let mut config = kube::Config::new("https://b".parse().unwrap());
            let user = r#"{"exec": {"command": "login"}, "client-certificate": ""}"#;
            config.auth_info = serde_json::from_str(user).unwrap();
            let global = GlobalArgs { client_certificate: certificate, ..Default::default() };
            override_config(&mut config, &global).unwrap();
            assert_eq!(config.auth_info.exec.is_none(), global.client_certificate.is_some());
        }
    }

    #[test]
    fn credentials_travel_only_over_tls() {
        let cases = [("a:1", true, "https"), ("a:1", false, "http"), ("http://a:1", true, "http")];
        for (server, has_authority, scheme) in cases {
            let mut config = kube::Config::new("https://b".parse().unwrap());
            config.root_cert = has_authority.then(Vec::new);
            config.auth_info.token = Some("secret".to_owned().into());
            let global = GlobalArgs { server: Some(server.into()), ..Default::default() };
            override_config(&mut config, &global).unwrap();
            assert_eq!(config.cluster_url.scheme_str(), Some(scheme));
            assert_eq!(config.auth_info.token.is_some(), scheme == "https");
        }
    }
}
