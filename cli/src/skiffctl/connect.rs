//! Finds the cluster and sends HTTP requests to it.

use std::collections::BTreeSet;
use std::error::Error;
use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use futures::AsyncBufRead;
use http::{HeaderMap, Method, Request, Response};
use kube::Client;
use kube::client::Body;
use kube::config::{KubeConfigOptions, Kubeconfig};
use serde_json::Value;

use super::args::{DryRun, GlobalArgs};
use super::discover::{Kind, Kinds};
use super::{duration, request};

/// Default path of Skiff's own kubeconfig.
const SKIFF_KUBECONFIG: &str = "/var/lib/skiff/admin.kubeconfig";

/// Client, namespace, and the server's resource types.
pub(super) struct Session {
    /// Flags of every verb.
    pub(super) global: GlobalArgs,
    /// Namespace from the command line or the context.
    pub(super) namespace: String,
    /// Holds for every request of the command.
    dry_run: DryRun,
    /// Address of the server; the reason if there is none.
    client: Result<(Client, http::Uri), String>,
    kinds: tokio::sync::OnceCell<Kinds>,
    /// Types that the manifests so far define; the server may not have them yet.
    defined: Mutex<Kinds>,
    /// Warnings that were printed.
    warned: Mutex<BTreeSet<String>>,
}

impl Session {
    /// Reads the kubeconfig. Without a usable one, the first request fails: some
    /// commands send none.
    pub(super) async fn open(global: &GlobalArgs, dry_run: DryRun) -> Self {
        let opened = connect(global).await;
        let context = opened.as_ref().ok().map(|(namespace, _, _)| namespace.as_str());
        let context = context.filter(|namespace| !namespace.is_empty());
        Self {
            global: global.clone(),
            namespace: global.given_namespace().or(context).unwrap_or("default").to_owned(),
            dry_run,
            client: opened
                .map(|(_, client, server)| (client, server))
                .map_err(|error| format!("{error:#}")),
            kinds: tokio::sync::OnceCell::new(),
            defined: Mutex::default(),
            warned: Mutex::default(),
        }
    }

    /// The bare client, for streams and proxies. It knows no dry run, so none gets it.
    pub(super) fn client(&self) -> anyhow::Result<&Client> {
        if self.dry_run != DryRun::None {
            bail!("this command needs a direct connection; run it without --dry-run");
        }
        self.connection()
    }

    fn connection(&self) -> anyhow::Result<&Client> {
        self.client.as_ref().map(|(client, _)| client).map_err(|why| anyhow!("{why}"))
    }

    pub(super) fn server(&self) -> anyhow::Result<&http::Uri> {
        self.client.as_ref().map(|(_, server)| server).map_err(|why| anyhow!("{why}"))
    }

    /// Whether warnings have to fail the command.
    pub(super) fn must_fail_for_warnings(&self) -> bool {
        self.global.warnings_as_errors && !self.warned().is_empty()
    }

    /// The server's resource types, requested once.
    pub(super) async fn kinds(&self) -> anyhow::Result<&Kinds> {
        self.kinds.get_or_try_init(|| Kinds::fetch(self)).await
    }

    /// Type of an object. With `local` only built-in types are known. Otherwise a
    /// CustomResourceDefinition makes its kind known for the objects that follow it.
    pub(super) async fn kind_of(&self, object: &Value, local: bool) -> anyhow::Result<Kind> {
        if !local {
            let served = self.kinds().await?;
            let mut defined = self.defined.lock().unwrap_or_else(PoisonError::into_inner);
            defined.0.extend(Kind::defined_by(object));
            return served.of(object).or_else(|_| defined.of(object)).cloned();
        }
        let text = |key: &str| object[key].as_str().unwrap_or_default();
        let (api_version, kind) = (text("apiVersion"), text("kind"));
        Kind::built_in(api_version, kind).with_context(|| {
            format!(
                "no matches for kind {kind:?} in version {api_version:?}; only the server knows it"
            )
        })
    }

    /// Sends a request and returns its JSON response.
    pub(super) async fn call(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> anyhow::Result<Value> {
        let kind = if method == Method::PATCH {
            "application/merge-patch+json"
        } else {
            "application/json"
        };
        self.send(method, path, kind, "application/json", body).await
    }

    /// Sends a GET request and returns its JSON response.
    pub(super) async fn get(&self, path: &str) -> anyhow::Result<Value> {
        self.call(Method::GET, path, None).await
    }

    /// Sends a GET request with an `Accept` header.
    pub(super) async fn get_as(&self, path: &str, accept: &str) -> anyhow::Result<Value> {
        self.send(Method::GET, path, "application/json", accept, None).await
    }

    /// Sends a patch of this content type.
    pub(super) async fn patch(
        &self,
        path: &str,
        content_type: &str,
        body: &Value,
    ) -> anyhow::Result<Value> {
        self.send(Method::PATCH, path, content_type, "application/json", Some(body)).await
    }

    /// Sends a GET request with a streaming response.
    pub(super) async fn stream(
        &self,
        path: &str,
        accept: &str,
    ) -> anyhow::Result<impl AsyncBufRead + use<>> {
        request::check_path(path)?;
        let request = Request::get(path).header("Accept", accept).body(Vec::new())?;
        let opened = self.in_time(self.connection()?.request_stream(request)).await?;
        opened.map_err(|error| self.explain(error))
    }

    /// Watches a collection from a resource version on, until `--request-timeout`.
    pub(super) async fn watch(
        &self,
        list_path: &str,
        version: &str,
        accept: &str,
    ) -> anyhow::Result<impl AsyncBufRead + use<>> {
        let joint = if list_path.contains('?') { '&' } else { '?' };
        let mut path = format!("{list_path}{joint}watch=true&resourceVersion={version}");
        if let Some(limit) = self.request_timeout()? {
            path += &format!("&timeoutSeconds={}", limit.as_secs().max(1));
        }
        self.stream(&path, accept).await
    }

    /// Gives up on a request after `--request-timeout`.
    pub(super) async fn in_time<T>(&self, request: impl Future<Output = T>) -> anyhow::Result<T> {
        let Some(limit) = self.request_timeout()? else { return Ok(request.await) };
        tokio::time::timeout(limit, request).await.with_context(|| {
            format!("the server did not answer within --request-timeout={limit:?}")
        })
    }

    fn request_timeout(&self) -> anyhow::Result<Option<Duration>> {
        let limit = self.global.request_timeout.as_deref().map(duration::parse).transpose()?;
        Ok(limit.filter(|limit| !limit.is_zero()))
    }

    async fn send(
        &self,
        method: Method,
        path: &str,
        content_type: &str,
        accept: &str,
        body: Option<&Value>,
    ) -> anyhow::Result<Value> {
        request::check_path(path)?;
        let body = body.map(serde_json::to_vec).transpose()?.unwrap_or_default();
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header("Accept", accept)
            .header("Content-Type", content_type)
            .body(body)?;
        let answer = self.raw(request).await?;
        serde_json::from_slice(&answer).context("the server's answer is not JSON")
    }

    /// Sends a request and returns the body of its response.
    pub(super) async fn raw(&self, mut request: Request<Vec<u8>>) -> anyhow::Result<Vec<u8>> {
        request::enforce(self.dry_run, &mut request)?;
        let client = self.connection()?;
        let sent = async {
            let response = client.send(request.map(Body::from)).await?;
            self.warn(response.headers());
            let status = response.status();
            Ok((status, collect(response).await?))
        };
        let (status, body) = self.in_time(sent).await?.map_err(|error| self.explain(error))?;
        if !status.is_client_error() && !status.is_server_error() {
            return Ok(body);
        }
        let told = serde_json::from_slice(&body).unwrap_or_else(|_| {
            let text = String::from_utf8_lossy(&body);
            kube::core::Status::failure(text.trim(), "").with_code(status.as_u16())
        });
        Err(kube::Error::Api(Box::new(told)).into())
    }

    fn warned(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.warned.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Prints the server's warnings, each one once.
    fn warn(&self, headers: &HeaderMap) {
        for header in headers.get_all(http::header::WARNING) {
            let Some(text) = header.to_str().ok().and_then(warning_text) else { continue };
            if self.warned().insert(text.clone()) {
                warn(&text);
            }
        }
    }

    /// Names the server in an error of the connection.
    fn explain(&self, error: kube::Error) -> anyhow::Error {
        if matches!(error, kube::Error::Api(_)) {
            return error.into();
        }
        let server = self.server().map(ToString::to_string).unwrap_or_default();
        let cause = root_cause(&error);
        let refused =
            cause.downcast_ref().map(io::Error::kind) == Some(io::ErrorKind::ConnectionRefused);
        anyhow!(
            "the server {} does not answer; is it running? ({})",
            server.trim_end_matches('/'),
            if refused { "connection refused".into() } else { cause.to_string() }
        )
    }
}

async fn collect(response: Response<Body>) -> Result<Vec<u8>, kube::Error> {
    Ok(response.into_body().collect_bytes().await?.to_vec())
}

fn root_cause<'a>(error: &'a (dyn Error + 'static)) -> &'a (dyn Error + 'static) {
    error.source().map_or(error, root_cause)
}

/// Prints a warning, with colour in a terminal.
pub(super) fn warn(text: &str) {
    let text = super::output::escape_controls(text);
    if std::io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none() {
        eprintln!("\u{1b}[33;1mWarning:\u{1b}[0m {text}");
    } else {
        eprintln!("Warning: {text}");
    }
}

/// Returns the text of a header such as `299 - "text"`.
fn warning_text(header: &str) -> Option<String> {
    let (_, quoted) = header.split_once('"')?;
    let mut text = String::new();
    let mut characters = quoted.chars();
    while let Some(character) = characters.next() {
        match character {
            '"' => return Some(text),
            '\\' => text.extend(characters.next()),
            other => text.push(other),
        }
    }
    None
}

/// Returns the context's namespace, the client and the server's address.
async fn connect(global: &GlobalArgs) -> anyhow::Result<(String, Client, http::Uri)> {
    let options = KubeConfigOptions {
        context: global.context.clone(),
        cluster: global.cluster.clone(),
        user: global.user.clone(),
    };
    let mut config = match kubeconfig(global)? {
        Some(file) => kube::Config::from_custom_kubeconfig(file, &options)
            .await
            .context("the kubeconfig cannot be used")?,
        None if [&global.context, &global.cluster, &global.user]
            .into_iter()
            .flatten()
            .any(|name| !name.is_empty()) =>
        {
            bail!(
                "no kubeconfig found for --context, --cluster or --user; give one with --kubeconfig"
            )
        }
        None => match (&global.server, kube::Config::incluster()) {
            // In a pod the service account replaces the file.
            (_, Ok(config)) => config,
            (Some(server), _) => kube::Config::new(server.parse()?),
            _ => bail!(
                "no kubeconfig found; give one with --kubeconfig, or start a cluster with `skiff up`"
            ),
        },
    };
    override_config(&mut config, global)?;
    // Watches and logs may be silent for hours.
    config.read_timeout = None;
    config.write_timeout = None;
    let (namespace, server) = (config.default_namespace.clone(), config.cluster_url.clone());
    let client =
        Client::try_from(config.clone()).or_else(|error| match (&error, identity(&config)) {
            (kube::Error::RustlsTls(_), Some(identity)) if config.proxy_url.is_none() => {
                skiff_client::connect_as(config, identity)
            }
            _ => Err(error),
        })?;
    Ok((namespace, client, server))
}

/// Reads the user's certificate and key as kubectl does, which is more lenient than `kube`.
fn identity(config: &kube::Config) -> Option<rustls::sign::CertifiedKey> {
    let user = serde_json::to_value(&config.auth_info).ok()?;
    let read = |field: &str| match user[format!("{field}-data")].as_str() {
        Some(data) => skiff_json::base64(data),
        None => std::fs::read(user[field].as_str()?).ok(),
    };
    skiff_http::read_identity(&read("client-certificate")?, &read("client-key")?).ok()
}

/// Applies the flags that replace entries of the kubeconfig.
fn override_config(config: &mut kube::Config, global: &GlobalArgs) -> anyhow::Result<()> {
    if let Some(server) = &global.server {
        let full = if server.contains("://") { server.clone() } else { format!("http://{server}") };
        config.cluster_url =
            full.parse().with_context(|| format!("--server {server:?} is not a URL"))?;
    }
    if let Some(path) = &global.certificate_authority {
        config.root_cert_file = Some(path.clone());
        config.root_cert = None;
        config.accept_invalid_certs = false;
    }
    config.accept_invalid_certs =
        global.insecure_skip_tls_verify.unwrap_or(config.accept_invalid_certs);
    config.tls_server_name = global.tls_server_name.clone().or(config.tls_server_name.take());
    let user = &mut config.auth_info;
    if let Some(token) = &global.token {
        // The token replaces the credentials, not the user to act as.
        *user = kube::config::AuthInfo {
            token: Some(token.clone().into()),
            impersonate: user.impersonate.take(),
            impersonate_uid: user.impersonate_uid.take(),
            impersonate_groups: user.impersonate_groups.take(),
            ..Default::default()
        };
    }
    let text = |path: &PathBuf| path.display().to_string();
    if let Some(path) = &global.client_certificate {
        (user.client_certificate, user.client_certificate_data) = (Some(text(path)), None);
    }
    if let Some(path) = &global.client_key {
        (user.client_key, user.client_key_data) = (Some(text(path)), None);
    }
    let as_user = global.as_user.clone().filter(|name| !name.is_empty());
    if as_user.is_none() && (!global.as_group.is_empty() || global.as_uid.is_some()) {
        bail!("--as-group and --as-uid need --as");
    }
    user.impersonate = as_user.or(user.impersonate.take());
    user.impersonate_uid = global.as_uid.clone().or(user.impersonate_uid.take());
    if !global.as_group.is_empty() {
        user.impersonate_groups = Some(global.as_group.clone());
    }
    Ok(())
}

/// Paths of the kubeconfig files: the flag's, the variable's, the one in the home
/// directory, or Skiff's own.
pub(super) fn kubeconfig_paths(global: &GlobalArgs) -> Vec<PathBuf> {
    if let Some(path) = &global.kubeconfig {
        return vec![path.clone()];
    }
    if let Some(paths) = std::env::var_os("KUBECONFIG").filter(|paths| !paths.is_empty()) {
        return std::env::split_paths(&paths).filter(|path| !path.as_os_str().is_empty()).collect();
    }
    let home = std::env::var_os("HOME").map(|home| PathBuf::from(home).join(".kube/config"));
    let skiff = PathBuf::from(SKIFF_KUBECONFIG);
    match home {
        Some(home) if home.exists() || !skiff.exists() => vec![home],
        _ => vec![skiff],
    }
}

/// Loads and merges the kubeconfig files.
pub(super) fn kubeconfig(global: &GlobalArgs) -> anyhow::Result<Option<Kubeconfig>> {
    let read = |path: &Path| {
        Kubeconfig::read_from(path)
            .with_context(|| format!("cannot read the kubeconfig {}", path.display()))
    };
    if let Some(path) = &global.kubeconfig {
        return read(path).map(Some);
    }
    let mut merged: Option<Kubeconfig> = None;
    // A variable may name files that do not exist yet.
    for path in kubeconfig_paths(global).iter().filter(|path| path.exists()) {
        let file = read(path)?;
        merged = Some(match merged {
            Some(earlier) => earlier.merge(file)?,
            None => file,
        });
    }
    Ok(merged)
}

/// Downloads a file, for `-f URL`.
pub(super) async fn download(url: &str) -> anyhow::Result<Vec<u8>> {
    /// Number of redirections that are followed.
    const REDIRECTIONS: usize = 10;
    /// Limit for a whole download.
    const LIMIT: Duration = Duration::from_secs(60);
    let mut url: http::Uri = url.parse().with_context(|| format!("{url:?} is not a URL"))?;
    let fetched = async {
        for _ in 0..REDIRECTIONS {
            let client = Client::try_from(kube::Config::new(origin(&url)?))?;
            let path = url.path_and_query().map_or("/", |path| path.as_str());
            let request = Request::get(path).body(Body::empty())?;
            let response =
                client.send(request).await.map_err(|error| anyhow!("{}", root_cause(&error)))?;
            let (status, headers) = (response.status(), response.headers());
            let moved = headers.get(http::header::LOCATION).filter(|_| status.is_redirection());
            if let Some(location) = moved {
                let location = location.to_str()?;
                url = match location.strip_prefix('/') {
                    Some(path) => format!("{}{path}", origin(&url)?).parse()?,
                    None => location.parse()?,
                };
            } else if status.is_success() {
                return Ok(collect(response).await?);
            } else {
                bail!("unable to read URL {url}, server reported {status}");
            }
        }
        bail!("too many redirections");
    };
    tokio::time::timeout(LIMIT, fetched).await.context("no complete answer within a minute")?
}

/// Scheme and host of a URL.
fn origin(url: &http::Uri) -> anyhow::Result<http::Uri> {
    let host = url.authority().context("the URL has no host")?;
    Ok(format!("{}://{host}/", url.scheme_str().unwrap_or("https")).parse()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_are_unquoted() {
        let text = warning_text(r#"299 - "a \"b\" \\ c""#);
        assert_eq!(text.as_deref(), Some(r#"a "b" \ c"#));
        assert_eq!(warning_text("299"), None);
    }
}
