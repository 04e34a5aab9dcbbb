//! The command `app`, which is the web server in the lessons' pods.
//!
//! The server responds with its name, its version and its pod's name. It can also start slowly,
//! fail on request, keep a counter in a file, and depend on another service. The lessons need
//! nothing more.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{env, fs, io};

use anyhow::Context;
use http::{Request, Response, StatusCode, Uri};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use tokio::net::{TcpListener, TcpStream};
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinSet;

/// How long the server continues to serve after SIGTERM. During this time, the nodes remove the pod
/// from its Services.
const SHUTDOWN_DELAY: Duration = Duration::from_millis(500);

/// Serve HTTP in a lesson's pod
#[derive(Debug, clap::Args)]
pub(crate) struct LessonWebServerArgs {
    /// The first word of each response
    ///
    /// This word is the name of the web server. Each HTTP response body starts with it.
    #[arg(long, env = "NAME", default_value = "hello")]
    name: String,
    /// A text to put at the end of each response
    #[arg(long, env = "MESSAGE")]
    message: Option<String>,
    /// The address and port to listen on
    #[arg(long, env = "LISTEN", default_value = "0.0.0.0:8080")]
    listen: SocketAddr,
    /// Number of seconds after the start during which only /healthz succeeds
    #[arg(long, env = "WARMUP", default_value_t = 0)]
    warmup: u64,
    /// The URL of a backend that the server calls for each response
    ///
    /// The backend is another web server. To respond to an ordinary request, this web server
    /// fetches the backend's URL, and adds the result to its own response.
    #[arg(long, env = "BACKEND")]
    backend: Option<Uri>,
}

struct AppServer {
    app: LessonWebServerArgs,
    started: Instant,
    is_broken: AtomicBool,
    counter_lock: Mutex<()>,
}

impl LessonWebServerArgs {
    pub(crate) async fn serve(self) -> anyhow::Result<ExitCode> {
        let mut term = signal(SignalKind::terminate())?;
        let listener = TcpListener::bind(self.listen).await;
        let listener = listener.with_context(|| format!("cannot listen on {}", self.listen))?;
        say!("{} listens on {}", self.name_version_and_pod(), self.listen);
        let server = Arc::new(AppServer {
            app: self,
            started: Instant::now(),
            is_broken: AtomicBool::new(false),
            counter_lock: Mutex::new(()),
        });
        let mut stopped = std::pin::pin!(async {
            term.recv().await;
            tokio::time::sleep(SHUTDOWN_DELAY).await;
        });
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                () = &mut stopped => return Ok(ExitCode::SUCCESS),
                Some(_) = connections.join_next() => {}
                accepted = listener.accept() => {
                    connections.spawn(Arc::clone(&server).serve_connection(accepted?.0));
                }
            }
        }
    }

    fn name_version_and_pod(&self) -> String {
        let pod = nix::unistd::gethostname().unwrap_or_default();
        format!("{} {} on {}", self.name, env::var("VERSION").unwrap_or_default(), pod.display())
    }
}

impl AppServer {
    async fn serve_connection(self: Arc<Self>, stream: TcpStream) -> hyper::Result<()> {
        let server = &*self;
        let service = hyper::service::service_fn(move |request: Request<Incoming>| async move {
            let path = request.uri().path();
            let (status, text) = server.status_and_text_for(path).await;
            if !matches!(path, "/healthz" | "/ready") {
                say!("{} {path} {}", request.method(), status.as_u16());
            }
            let mut response =
                Response::new(format!("{}{text}\n", server.app.name_version_and_pod()));
            *response.status_mut() = status;
            Ok::<_, Infallible>(response)
        });
        let builder = hyper::server::conn::http1::Builder::new();
        builder.serve_connection(TokioIo::new(stream), service).await
    }

    /// Returns the HTTP status and the message for a request to `path`. The caller builds the
    /// response body by appending this message to the server's name, version and pod name.
    async fn status_and_text_for(&self, path: &str) -> (StatusCode, String) {
        let is_warm = self.started.elapsed().as_secs() >= self.app.warmup;
        let (status, text) = match (path, &self.app.backend) {
            ("/break", _) => {
                self.is_broken.store(true, Ordering::Relaxed);
                (StatusCode::OK, "broken until its next start".into())
            }
            _ if self.is_broken.load(Ordering::Relaxed) => {
                (StatusCode::INTERNAL_SERVER_ERROR, "broken".into())
            }
            ("/healthz", _) => (StatusCode::OK, "alive".into()),
            _ if !is_warm => (StatusCode::SERVICE_UNAVAILABLE, "warming up".into()),
            ("/ready", _) => (StatusCode::OK, "ready".into()),
            ("/count", _) => match self.increment_visit_counter() {
                Ok(count) => (StatusCode::OK, format!("visit {count}")),
                Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, format!("/data/count: {error}")),
            },
            (_, Some(url)) => {
                match crate::learn::fetch::http_get(url, &[], Duration::from_secs(2)).await {
                    Ok(text) => (StatusCode::OK, text),
                    Err(error) => (StatusCode::BAD_GATEWAY, format!("{error:#}")),
                }
            }
            (_, None) => (StatusCode::OK, self.app.message.clone().unwrap_or_default()),
        };
        (status, if text.is_empty() { text } else { format!(": {text}") })
    }

    fn increment_visit_counter(&self) -> io::Result<u64> {
        let _guard = self.counter_lock.lock();
        let before = fs::read_to_string("/data/count").unwrap_or_default();
        let count = before.trim().parse().unwrap_or(0_u64).saturating_add(1);
        fs::create_dir_all("/data")?;
        fs::write("/data/count", format!("{count}\n")).map(|()| count)
    }
}
