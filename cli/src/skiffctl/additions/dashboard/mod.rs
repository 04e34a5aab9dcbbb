//! Implements `dashboard`, which opens the API server's web page in a browser, with the user's
//! credentials.
//!
//! Browsers cannot use a kubeconfig, so a proxy on a local port forwards their requests to the API
//! server. The module `guard` rejects the requests of all other users and sites. The module
//! `actions` handles the requests that need the logic of a client, such as `apply`.

mod guard;

mod actions;
mod name;
mod ports;
mod save;

use std::convert::Infallible;
use std::io::Write;
use std::path::PathBuf;
use std::process::Stdio;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, anyhow};
use clap::Args;
use futures::FutureExt;
use http::{HeaderName, HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::{TokioIo, TokioTimer};
use kube::client::Body;
use tokio::net::{TcpListener, TcpStream};
use tokio::signal::unix::{SignalKind, signal};

use crate::published;
use crate::skiffctl::args::DryRun;
use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::discover::percent_encode;
use crate::skiffctl::shared::errors;
use guard::AccessCheck;

/// The name that the dashboard uses as its user agent and as its field manager.
const FIELD_MANAGER: &str = "skiff-dashboard";
/// The maximum size of a request body. It is large, because a body may contain many manifests.
const MAX_BODY_BYTES: usize = 32 << 20;
/// Buffer size for each direction of a WebSocket.
const WEBSOCKET_BUFFER_BYTES: usize = 32 << 10;

/// The browser's request headers that are forwarded to the API server unchanged.
const FORWARDED_HEADERS: [HeaderName; 6] = [
    header::ACCEPT,
    header::CONTENT_TYPE,
    header::CONNECTION,
    header::UPGRADE,
    header::SEC_WEBSOCKET_KEY,
    header::SEC_WEBSOCKET_VERSION,
];

/// The arguments of `skiffctl dashboard`.
#[derive(Debug, Args)]
pub(crate) struct DashboardArgs {
    /// Port to listen on at 127.0.0.1; 0 chooses any free port
    #[arg(short, long, default_value_t = 0)]
    port: u16,
    /// Print the address without opening a browser
    #[arg(long)]
    url: bool,
    /// Serve the page's files from this directory, to develop the dashboard
    #[arg(long, value_name = "DIR")]
    page_dir: Option<PathBuf>,
}

pub(crate) async fn run(session: &Session, args: DashboardArgs) -> anyhow::Result<()> {
    session
        .send_raw_request(Request::get("/ui/").body(Vec::new())?)
        .await
        .context("cannot load the dashboard")?;
    let listener = published::listen("127.0.0.1", args.port)
        .and_then(TcpListener::from_std)
        .with_context(|| format!("cannot listen on 127.0.0.1:{}; try another --port", args.port))?;
    published::warn_if_unpublished(args.port);
    let proxy = Rc::new(DashboardProxy {
        cluster_name: name::cluster_name_and_server(session).await,
        session: session.new_session_with_same_client("", DryRun::None),
        ports: ports::ForwardedPorts::default(),
        guard: AccessCheck::new()?,
        page_dir: args.page_dir,
    });
    // The token is in the URL's fragment (after `#`), because browsers never send the fragment to a
    // server.
    let url = format!(
        "http://{}/ui/#token={}&namespace={}",
        listener.local_addr()?,
        proxy.guard.token,
        percent_encode(&session.namespace)
    );
    println!("{url}");
    eprintln!(
        "Anybody on this machine who has this address acts as you. Press Ctrl-C to stop the \
         dashboard."
    );
    let _redirect = (!args.url).then(|| {
        open_browser(&url).inspect_err(|error| {
            eprintln!("Cannot start a browser ({error}); open the address yourself.")
        })
    });
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let serve = async {
        loop {
            tokio::select! {
                _ = interrupt.recv() => return Ok(()),
                _ = terminate.recv() => return Ok(()),
                stream = accept_with_retry(&listener) => {
                    tokio::task::spawn_local(Rc::clone(&proxy).serve_browser_connection(stream).boxed_local());
                }
            }
        }
    };
    tokio::task::LocalSet::new().run_until(serve).await
}

async fn accept_with_retry(listener: &TcpListener) -> TcpStream {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => return stream,
            // `accept` usually fails because the process has no free file descriptors, so wait
            // until other connections close.
            Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    }
}

/// Opens `url` in a browser. The URL contains the token, and all local users can read the arguments
/// of a process. So the browser gets the path of a private file that redirects to `url`. The file
/// is deleted when the result is dropped.
fn open_browser(url: &str) -> std::io::Result<tempfile::NamedTempFile> {
    let mut file =
        tempfile::Builder::new().prefix("skiff-dashboard-").suffix(".html").tempfile()?;
    write!(
        file,
        "<!doctype html><meta http-equiv=\"refresh\" content=\"0;url={}\">",
        url.replace('&', "&amp;")
    )?;
    let mut browser = tokio::process::Command::new("xdg-open");
    // Start the browser in a separate process group, so that Ctrl-C does not stop the browser too.
    browser
        .arg(file.path())
        .process_group(0)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()?;
    Ok(file)
}

/// The local proxy between the browser and the API server.
struct DashboardProxy {
    cluster_name: serde_json::Value,
    session: Session,
    ports: ports::ForwardedPorts,
    guard: AccessCheck,
    page_dir: Option<PathBuf>,
}

impl DashboardProxy {
    async fn serve_browser_connection(self: Rc<Self>, stream: TcpStream) {
        let proxy = &self;
        let service = hyper::service::service_fn(move |request| async move {
            let failed = |error| {
                error_response(
                    StatusCode::BAD_GATEWAY,
                    &format!("The API server does not respond: {error:#}"),
                )
            };
            Ok::<_, Infallible>(proxy.handle_request(request).await.unwrap_or_else(failed))
        });
        // The errors below are ignored, because they only mean that the browser has closed the
        // connection.
        let _ = stream.set_nodelay(true);
        let _ = hyper::server::conn::http1::Builder::new()
            .timer(TokioTimer::new())
            .serve_connection(TokioIo::new(stream), service)
            .with_upgrades()
            .await;
    }

    async fn handle_request(
        self: &Rc<Self>,
        request: Request<Incoming>,
    ) -> anyhow::Result<Response<Body>> {
        let (mut parts, body) = request.into_parts();
        if let Err((status, reason)) = self.guard.authorize_request(&parts) {
            return Ok(error_response(status, reason));
        }
        let mut content = Vec::new();
        if parts.method != Method::GET {
            content = Limited::new(body, MAX_BODY_BYTES)
                .collect()
                .await
                .map_err(|error| anyhow!("{error}"))?
                .to_bytes()
                .into();
        }
        if parts.method == Method::POST && parts.uri.path() == "/skiffctl" {
            // Run the action in a separate task, so that an apply continues if the user closes the
            // browser tab.
            return Ok(tokio::task::spawn_local(
                Rc::clone(self).respond_to_dashboard_command(content),
            )
            .await?);
        }
        let request = build_forwarded_request(&parts).body(content.into())?;
        let mut response = self.session.client()?.send(request).await?;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS
            && let Some(browser) = parts.extensions.remove::<OnUpgrade>()
        {
            let server = hyper::upgrade::on(&mut response);
            let tunnel = async move {
                if let Ok((browser, server)) = tokio::try_join!(browser, server) {
                    skiff_client::tunnel(
                        TokioIo::new(browser),
                        TokioIo::new(server),
                        WEBSOCKET_BUFFER_BYTES,
                    )
                    .await;
                }
            };
            tokio::spawn(tunnel.boxed());
        }
        *response.version_mut() = http::Version::default();
        let headers = response.headers_mut();
        headers.remove(header::TRANSFER_ENCODING);
        // Forbid caching, so that the browser does not write Secrets to its cache on disk.
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        if let (Some(directory), Some(name)) =
            (&self.page_dir, guard::static_file_name(parts.uri.path()))
            && response.status() == StatusCode::OK
        {
            response.headers_mut().remove(header::CONTENT_LENGTH);
            *response.body_mut() = std::fs::read(directory.join(name))?.into();
        }
        Ok(response)
    }

    async fn respond_to_dashboard_command(self: Rc<Self>, body: Vec<u8>) -> Response<Body> {
        match actions::run_dashboard_command(&self.session, &self.ports, &self.cluster_name, &body)
            .await
        {
            Ok(result) => build_response(StatusCode::OK, "application/json", result.to_string()),
            Err(error) => error_response(
                StatusCode::UNPROCESSABLE_ENTITY,
                &errors::format_without_error_prefix(&error),
            ),
        }
    }
}

/// Builds the request that is forwarded to the API server. The dashboard's token is removed from
/// the request.
fn build_forwarded_request(parts: &http::request::Parts) -> http::request::Builder {
    let mut request = Request::builder()
        .method(&parts.method)
        .uri(parts.uri.path_and_query().map_or("/", |path| path.as_str()))
        .header(header::USER_AGENT, FIELD_MANAGER);
    for (name, value) in parts.headers.iter().filter(|(name, _)| FORWARDED_HEADERS.contains(name)) {
        request = request.header(name, value);
    }
    let offered = parts.headers.get(header::SEC_WEBSOCKET_PROTOCOL);
    match offered.and_then(|value| value.to_str().ok()?.split_once(guard::PROTOCOL_TOKEN_SEPARATOR))
    {
        Some((protocol, _)) => request.header(header::SEC_WEBSOCKET_PROTOCOL, protocol),
        None => request,
    }
}

fn error_response(status: StatusCode, reason: &str) -> Response<Body> {
    build_response(status, "text/plain", format!("{reason}\n"))
}

fn build_response(status: StatusCode, media_type: &'static str, text: String) -> Response<Body> {
    let mut response = Response::new(text.into_bytes().into());
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(media_type));
    response
}
