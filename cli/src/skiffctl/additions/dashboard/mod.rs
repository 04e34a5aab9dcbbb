//! Implements `dashboard`, which opens the cluster's web page in a browser, with the user's
//! credentials.
//!
//! Browsers cannot use a kubeconfig, so a proxy on a local port forwards their requests to the API
//! server. The module `guard` rejects the requests of all other users and sites. The module `serve`
//! sorts the remaining requests: `files` serves the page, `forward` asks the API server, and
//! `actions` and `terminal` do the work that needs the logic of a client, such as `apply`.

mod guard;
mod serve;

mod actions;
mod files;
mod forward;
mod terminal;

mod manifests;
mod name;
mod ports;
mod response;
mod save;

use std::io::Write;
use std::path::PathBuf;
use std::process::Stdio;
use std::rc::Rc;
use std::time::Duration;

use anyhow::Context;
use clap::Args;
use futures::FutureExt;
use http::Request;
use tokio::net::{TcpListener, TcpStream};
use tokio::signal::unix::{SignalKind, signal};

use crate::published;
use crate::skiffctl::shared::connect::{Session, warn};
use crate::skiffctl::shared::discover::percent_encode;
use crate::skiffctl::shared::errors;
use forward::Upstream;
use guard::AccessCheck;
use serve::{DashboardProxy, Role};

/// The name that the dashboard uses as its user agent and as its field manager.
const FIELD_MANAGER: &str = "skiff-dashboard";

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
    let role = choose_role(session).await.context("cannot load the dashboard")?;
    let listener = published::listen("127.0.0.1", args.port)
        .and_then(TcpListener::from_std)
        .with_context(|| format!("cannot listen on 127.0.0.1:{}; try another --port", args.port))?;
    published::warn_if_unpublished(args.port);
    let proxy = Rc::new(DashboardProxy {
        cluster_name: name::cluster_name_and_server(session).await,
        role,
        upstream: Upstream::new(session),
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

/// Finds out whether the master can serve the streams that this program's page needs. A master of
/// 0.1.6 cannot, and a cluster has such masters during its upgrade.
async fn choose_role(session: &Session) -> anyhow::Result<Role> {
    let probe = Request::get(forward::STREAMS_PATH).body(Vec::new())?;
    let Err(error) = session.send_raw_request(probe).await else { return Ok(Role::OwnPage) };
    // A master that does not know the path has no role that allows it either.
    if !errors::is_not_found(&error) && !errors::is_forbidden_or_unsupported(&error) {
        return Err(error);
    }
    session.send_raw_request(Request::get("/ui/").body(Vec::new())?).await?;
    warn(
        "the master is older than this skiffctl, so the dashboard lacks Undo, Roll back and Open \
         until you upgrade the master",
    );
    Ok(Role::PlainProxy)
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
