//! Sends HTTP requests to the cluster.

use std::collections::BTreeSet;
use std::error::Error;
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use futures::AsyncBufRead;
use http::header::USER_AGENT;
use http::{HeaderMap, HeaderValue, Method, Request, Response};
use kube::Client;
use kube::client::Body;
use parking_lot::Mutex;
use serde_json::Value;
use skiff_util::console::{Style, print_styled_error};

use super::discover::{Kind, Kinds};
use super::errors::{Advice, Unanswered};
use super::{duration, kubeconfig, origin, request};
use crate::skiffctl::args::{DryRun, GlobalArgs};

/// The maximum number of retries of a request. A request is retried only if the server asks for it
/// with a `Retry-After` header.
const MAX_RETRIES: usize = 10;
/// The `User-Agent` header, which identifies `skiffctl` in traces and audit logs. The session adds
/// it to each request. The shared client must not add it, because `skiffctl`'s proxies also send
/// other programs' requests through that client.
const SKIFFCTL_USER_AGENT: HeaderValue =
    HeaderValue::from_static(concat!("skiffctl/v", env!("CARGO_PKG_VERSION")));

/// One command's connection to the API server. It contains the client, the default namespace and
/// the server's resource types.
pub(crate) struct Session {
    /// The global flags, which every command accepts.
    pub(crate) global: GlobalArgs,
    /// The namespace from the command line, or else from the kubeconfig's context, or else
    /// `default`.
    pub(crate) namespace: String,
    /// The dry-run mode, which applies to every request of the command.
    dry_run: DryRun,
    /// The server's address and the credentials, or the reason why they could not be loaded.
    config: Result<kube::Config, Arc<anyhow::Error>>,
    /// The HTTP client. It is built only when the first request is sent, so that `completion` and
    /// `--local` work without a login.
    client: OnceLock<Result<Client, Arc<anyhow::Error>>>,
    kinds: tokio::sync::OnceCell<Kinds>,
    /// The resource types from the CRDs in the manifests that were read so far. The server may not
    /// know these types yet.
    kinds_from_crds: Mutex<Kinds>,
    /// The server's warnings that were already printed. Each warning is printed only once.
    printed_warnings: Mutex<BTreeSet<String>>,
}

impl Session {
    /// Reads the kubeconfig and creates a session. Some commands send no request, so a missing or
    /// broken kubeconfig is not an error here. The first request reports that error instead.
    pub(crate) async fn open(global: &GlobalArgs, dry_run: DryRun) -> Self {
        let opened = kubeconfig::resolve_client_config(global).await;
        Self::new(
            global,
            dry_run,
            opened.map_err(|error| origin::explain_kubeconfig_error(global, error)),
        )
    }

    /// Creates a session that does not read the kubeconfig. `skiffctl config` needs such a session
    /// because it reads the kubeconfig itself. The kubeconfig may be a pipe, which can be read only
    /// once.
    pub(crate) fn without_kubeconfig(global: &GlobalArgs) -> Self {
        Self::new(
            global,
            DryRun::Client,
            Err(anyhow!("this command works offline and cannot send requests to the server")),
        )
    }

    fn new(global: &GlobalArgs, dry_run: DryRun, opened: anyhow::Result<kube::Config>) -> Self {
        let context_namespace =
            opened.as_ref().ok().map(|config| config.default_namespace.as_str());
        let context_namespace = context_namespace.filter(|namespace| !namespace.is_empty());
        Self {
            global: global.clone(),
            namespace: global
                .given_namespace()
                .or(context_namespace)
                .unwrap_or("default")
                .to_owned(),
            dry_run,
            config: opened.map_err(Arc::new),
            client: OnceLock::new(),
            kinds: tokio::sync::OnceCell::new(),
            kinds_from_crds: Mutex::default(),
            printed_warnings: Mutex::default(),
        }
    }

    /// Creates a session for another command that uses the same client. The new session fetches the
    /// resource types again. If `namespace` is not empty, it becomes the default for objects that
    /// specify no namespace.
    pub(crate) fn new_session_with_same_client(&self, namespace: &str, dry_run: DryRun) -> Self {
        let mut global = self.global.clone();
        global.namespace = None;
        let namespace = if namespace.is_empty() { self.namespace.as_str() } else { namespace };
        let fresh = Self::new(&global, dry_run, self.config().cloned());
        Self { namespace: namespace.to_owned(), client: self.client.clone(), ..fresh }
    }

    /// Stops using the client and its open connections. The next request builds a new client.
    pub(crate) fn forget_client(&mut self) {
        self.client = OnceLock::new();
    }

    /// Returns the warnings that the server has sent since the last call of this method.
    pub(crate) fn take_warnings(&self) -> BTreeSet<String> {
        std::mem::take(&mut *self.printed_warnings.lock())
    }

    /// Returns the underlying client, for streams and proxies. Fails during a dry run, because
    /// requests through this client would bypass the dry run.
    pub(crate) fn client(&self) -> anyhow::Result<&Client> {
        if self.dry_run != DryRun::None {
            bail!(
                "this command needs a direct connection to the server, which a dry run does not \
                 allow; run it without --dry-run"
            );
        }
        self.get_or_build_client()
    }

    fn get_or_build_client(&self) -> anyhow::Result<&Client> {
        let config = self.config()?;
        let client = self.client.get_or_init(|| kubeconfig::build_client(config).map_err(Arc::new));
        client.as_ref().map_err(|error| anyhow!("{error:#}"))
    }

    fn config(&self) -> anyhow::Result<&kube::Config> {
        self.config.as_ref().map_err(|error| anyhow!("{error:#}"))
    }

    pub(crate) fn server_url(&self) -> anyhow::Result<&http::Uri> {
        Ok(&self.config()?.cluster_url)
    }

    /// Returns `true` if `--warnings-as-errors` is set and the server has sent a warning.
    pub(crate) fn must_fail_for_warnings(&self) -> bool {
        self.global.warnings_as_errors && !self.printed_warnings.lock().is_empty()
    }

    /// Returns the server's resource types. They are fetched on the first call and then cached.
    pub(crate) async fn kinds(&self) -> anyhow::Result<&Kinds> {
        self.kinds.get_or_try_init(|| Kinds::discover_resource_types(self)).await
    }

    /// Returns the resource type of an object. The session also remembers each CRD that it sees
    /// here. Later objects can then have the CRD's kind.
    pub(crate) async fn kind_of(&self, object: &Value) -> anyhow::Result<Kind> {
        let served = self.kinds().await?;
        let mut from_crds = self.kinds_from_crds.lock();
        from_crds.0.extend(Kind::defined_by_crd(object));
        served.find_for_object(object).or_else(|_| from_crds.find_for_object(object)).cloned()
    }

    /// Sends a request and returns its JSON response.
    pub(crate) async fn request_json(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> anyhow::Result<Value> {
        let content_type = if method == Method::PATCH {
            "application/merge-patch+json"
        } else {
            "application/json"
        };
        self.send_with_media_types(method, path, content_type, "application/json", body).await
    }

    /// Sends a GET request and returns its JSON response.
    pub(crate) async fn get(&self, path: &str) -> anyhow::Result<Value> {
        self.request_json(Method::GET, path, None).await
    }

    /// Sends a GET request with the given `Accept` header, and returns its JSON response.
    pub(crate) async fn get_with_accept(&self, path: &str, accept: &str) -> anyhow::Result<Value> {
        self.send_with_media_types(Method::GET, path, "application/json", accept, None).await
    }

    /// Sends a PATCH request with the given content type, and returns its JSON response.
    pub(crate) async fn patch(
        &self,
        path: &str,
        content_type: &str,
        body: &Value,
    ) -> anyhow::Result<Value> {
        self.send_with_media_types(
            Method::PATCH,
            path,
            content_type,
            "application/json",
            Some(body),
        )
        .await
    }

    /// Sends a GET request, and returns the response body as a stream.
    pub(crate) async fn get_stream(
        &self,
        path: &str,
        accept: &str,
    ) -> anyhow::Result<impl AsyncBufRead + use<>> {
        request::check_path(path)?;
        let request = Request::get(path)
            .header("Accept", accept)
            .header(USER_AGENT, SKIFFCTL_USER_AGENT)
            .body(Vec::new())?;
        let opened =
            self.with_request_timeout(self.get_or_build_client()?.request_stream(request)).await?;
        opened.map_err(|error| self.explain_request_error(error))
    }

    /// Watches a collection for changes after the resource version `version`. If
    /// `--request-timeout` is set, the server closes the watch after that time.
    pub(crate) async fn watch(
        &self,
        list_path: &str,
        version: &str,
        accept: &str,
    ) -> anyhow::Result<impl AsyncBufRead + use<>> {
        let separator = if list_path.contains('?') { '&' } else { '?' };
        let mut path = format!("{list_path}{separator}watch=true&resourceVersion={version}");
        if let Some(limit) = self.request_timeout()? {
            path += &format!("&timeoutSeconds={}", limit.as_secs().max(1));
        }
        self.get_stream(&path, accept).await
    }

    /// Waits for `request`. Fails if the request takes longer than `--request-timeout`.
    pub(crate) async fn with_request_timeout<T>(
        &self,
        request: impl Future<Output = T>,
    ) -> anyhow::Result<T> {
        let Some(limit) = self.request_timeout()? else { return Ok(request.await) };
        tokio::time::timeout(limit, request).await.with_context(|| {
            format!("the server did not respond within --request-timeout={limit:?}")
        })
    }

    fn request_timeout(&self) -> anyhow::Result<Option<Duration>> {
        let parse =
            |text: &str| text.parse().map(Duration::from_secs).or_else(|_| duration::parse(text));
        let limit = self.global.request_timeout.as_deref().map(parse).transpose()?;
        Ok(limit.filter(|limit| !limit.is_zero()))
    }

    async fn send_with_media_types(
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
        let response = self.send_raw_request(request).await?;
        serde_json::from_slice(&response).context("the server's response is not valid JSON")
    }

    /// Sends a request and returns the body of its response.
    pub(crate) async fn send_raw_request(
        &self,
        mut request: Request<Vec<u8>>,
    ) -> anyhow::Result<Vec<u8>> {
        request::mark_or_reject_write_in_dry_run(self.dry_run, &mut request)?;
        request.headers_mut().entry(USER_AGENT).or_insert(SKIFFCTL_USER_AGENT);
        let client = self.get_or_build_client()?;
        let sent = async {
            let mut response = client.send(request.clone().map(Body::from)).await?;
            for _ in 0..MAX_RETRIES {
                let Some(pause) = retry_after(&response) else { break };
                tokio::time::sleep(pause).await;
                response = client.send(request.clone().map(Body::from)).await?;
            }
            self.print_server_warnings(response.headers());
            let status = response.status();
            Ok((status, read_response_body(response).await?))
        };
        let (status, body) = self
            .with_request_timeout(sent)
            .await?
            .map_err(|error| self.explain_request_error(error))?;
        if !status.is_client_error() && !status.is_server_error() {
            return Ok(body);
        }
        let api_status = serde_json::from_slice(&body).unwrap_or_else(|_| {
            let text = String::from_utf8_lossy(&body);
            kube::core::Status::failure(text.trim(), "").with_code(status.as_u16())
        });
        Err(self.explain_request_error(kube::Error::Api(Box::new(api_status))))
    }

    /// Prints the server's warnings from the response headers. A warning that was already printed
    /// is skipped.
    fn print_server_warnings(&self, headers: &HeaderMap) {
        for header in headers.get_all(http::header::WARNING) {
            let Some(text) = str::from_utf8(header.as_bytes()).ok().and_then(warning_text) else {
                continue;
            };
            if self.printed_warnings.lock().insert(text.clone()) {
                warn(&text);
            }
        }
    }

    /// Adds helpful details to the error of a request. A connection error gets the server's
    /// address. A 401 response gets the expiry date of the credentials, if they have expired.
    fn explain_request_error(&self, error: kube::Error) -> anyhow::Error {
        if let kube::Error::Api(status) = &error {
            let config = self.config.as_ref().ok().filter(|_| status.code == 401);
            let advice = config.and_then(kubeconfig::expiry_advice).map(Advice);
            let error = anyhow::Error::from(error);
            return match advice {
                Some(advice) => error.context(advice),
                None => error,
            };
        }
        let server = self.server_url().map(ToString::to_string).unwrap_or_default();
        let cause = root_cause(&error);
        let is_connection_refused =
            cause.downcast_ref().map(io::Error::kind) == Some(io::ErrorKind::ConnectionRefused);
        let server = server.trim_end_matches('/').to_owned();
        let cause =
            if is_connection_refused { "connection refused".to_owned() } else { cause.to_string() };
        // The layers of the HTTP client hide the type of rustls' error, so only its text is known.
        if cause.contains("invalid peer certificate") {
            return Unanswered::UntrustedCertificate { server, cause }.into();
        }
        Unanswered::Unreachable { server, cause }.into()
    }
}

/// Returns how long to wait before a retry, if the server asks for a retry with a `Retry-After`
/// header. No other request is retried, because a failed write may still have taken effect.
fn retry_after<B>(response: &Response<B>) -> Option<Duration> {
    let seconds = response.headers().get(http::header::RETRY_AFTER)?.to_str().ok()?.parse().ok()?;
    matches!(response.status().as_u16(), 429 | 500..).then(|| Duration::from_secs(seconds))
}

async fn read_response_body(response: Response<Body>) -> Result<Vec<u8>, kube::Error> {
    Ok(response.into_body().collect_bytes().await?.to_vec())
}

fn root_cause<'a>(error: &'a (dyn Error + 'static)) -> &'a (dyn Error + 'static) {
    error.source().map_or(error, root_cause)
}

/// Prints a warning to standard error. The prefix is coloured if standard error is a terminal.
pub(crate) fn warn(text: &str) {
    print_styled_error(&[(Style::Warning, "Warning:"), (Style::Plain, &format!(" {text}"))]);
}

/// Returns the quoted text in a `Warning` header such as `299 - "text"`.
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

/// Downloads a file, for `-f URL`.
pub(crate) async fn download(url: &str) -> anyhow::Result<Vec<u8>> {
    /// The maximum number of requests in a chain of HTTP redirects.
    const MAX_REDIRECTS: usize = 10;
    /// The time limit for the whole download, including redirects.
    const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(60);
    let mut url: http::Uri = url.parse().with_context(|| format!("{url:?} is not a URL"))?;
    let fetched = async {
        for _ in 0..MAX_REDIRECTS {
            let client = Client::try_from(kube::Config::new(url_origin(&url)?))?;
            let path = url.path_and_query().map_or("/", |path| path.as_str());
            let request = Request::get(path).body(Body::empty())?;
            let response =
                client.send(request).await.map_err(|error| anyhow!("{}", root_cause(&error)))?;
            let status = response.status();
            let headers = response.headers();
            let redirect = headers.get(http::header::LOCATION).filter(|_| status.is_redirection());
            if let Some(location) = redirect {
                let location = location.to_str()?;
                url = match location.strip_prefix('/') {
                    Some(path) => format!("{}{path}", url_origin(&url)?).parse()?,
                    None => location.parse()?,
                };
            } else if status.is_success() {
                return Ok(read_response_body(response).await?);
            } else {
                bail!("unable to read URL {url}, server reported {status}");
            }
        }
        bail!("the server sent too many redirects");
    };
    tokio::time::timeout(DOWNLOAD_TIMEOUT, fetched)
        .await
        .context("the download did not finish within a minute")?
}

/// Returns a URL that contains only the scheme, the host and the port of `url`.
fn url_origin(url: &http::Uri) -> anyhow::Result<http::Uri> {
    let host = url.authority().context("the URL has no host")?;
    Ok(format!("{}://{host}/", url.scheme_str().unwrap_or("https")).parse()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_repeated_only_on_demand() {
        for (code, header, seconds) in [(429, "2", Some(2)), (504, "", None), (201, "2", None)] {
            let response = Response::builder().status(code).header("Retry-After", header);
            assert_eq!(retry_after(&response.body(()).unwrap()), seconds.map(Duration::from_secs));
        }
    }

    #[test]
    fn warnings_are_unquoted() {
        let text = warning_text(r#"299 - "a \"b\" \\ c""#);
        assert_eq!(text.as_deref(), Some(r#"a "b" \ c"#));
        assert_eq!(warning_text("299"), None);
    }
}
