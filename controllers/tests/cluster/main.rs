//! Runs the controllers against a real API server in the same process. The nodes are hollow: they
//! run no containers, and only report their pods as running.

#![allow(clippy::unwrap_used)]

mod accounts;
mod attachments;
mod autoscaling;
mod collection;
mod cronjobs;
mod custom_kinds;
mod faults;
mod hollow;
mod lab;
mod long_names;
mod mesh;
mod nodes;
mod preemption;
mod quota;
mod resource_claims;
mod statefulsets;
mod token_secrets;
mod workloads;

use std::convert::identity;
use std::future::Future;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use kube::Client;
use skiff_apiserver::authn::secret_token;
use skiff_apiserver::user::UserInfo;
use skiff_apiserver::{ApiServer, Config};
use skiff_store::Store;
use skiff_test_needs::scaled;
use tempfile::TempDir;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// The timeout of each wait in a test. It is far longer than any wait should take.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// A test cluster, which consists of an API server with an in-memory store, and the running
/// controllers.
struct Cluster {
    client: Client,
    store: Store,
    cancel: CancellationToken,
    controllers: JoinHandle<anyhow::Result<()>>,
    server: ApiServer,
    /// Wraps the API clients of the controllers and the scheduler when they start. Tests use this
    /// to inject faults.
    wrap_client: fn(Client) -> Client,
    _dir: TempDir,
}

impl Cluster {
    async fn start() -> Self {
        Self::start_with_config(skiff_controllers::Config::default()).await
    }

    async fn start_with_config(config: skiff_controllers::Config) -> Self {
        // Ignore the error, because another test in the same process may have installed the log
        // subscriber already.
        let _ = tracing_subscriber::fmt()
            .with_max_level(tracing::Level::WARN)
            .with_test_writer()
            .try_init();
        let dir = tempfile::tempdir().unwrap();
        let store = Store::memory().await.unwrap();
        let loopback = IpAddr::from(Ipv4Addr::LOCALHOST);
        // Nothing connects to the advertised address. It must not be a loopback address, because
        // endpoints may not have such addresses.
        let advertise = IpAddr::from(Ipv4Addr::new(192, 0, 2, 1));
        let server = Config::new(dir.path(), (loopback, 0).into(), advertise);
        let server = skiff_apiserver::start(server, store.clone()).await.unwrap();
        let (cancel, controllers) = run_controllers(&server, identity, config);
        Self {
            client: server.client(UserInfo::loopback()),
            store,
            cancel,
            controllers,
            server,
            wrap_client: identity,
            _dir: dir,
        }
    }

    /// Simulates a change of the leader. Stops the controllers in the middle of their work, and
    /// starts new controllers.
    async fn change_leader(&mut self) {
        self.stop_controllers().await;
        self.start_controllers();
    }

    /// Stops the controllers, and checks that they exit promptly and without an error.
    async fn stop_controllers(&mut self) {
        self.cancel.cancel();
        let ended =
            tokio::time::timeout(scaled(Duration::from_secs(10)), &mut self.controllers).await;
        ended.expect("controllers end promptly").unwrap().unwrap();
    }

    /// Starts the controllers again, as the next leader would.
    fn start_controllers(&mut self) {
        let config = skiff_controllers::Config::default();
        (self.cancel, self.controllers) = run_controllers(&self.server, self.wrap_client, config);
    }

    async fn stop(mut self) {
        self.stop_controllers().await;
        self.server.shutdown().await;
    }
}

/// Starts the controllers with the same permissions that they have in a real cluster.
fn run_controllers(
    server: &ApiServer,
    wrap_client: fn(Client) -> Client,
    config: skiff_controllers::Config,
) -> (CancellationToken, JoinHandle<anyhow::Result<()>>) {
    let manager = UserInfo::new("system:kube-controller-manager", ["system:authenticated"]);
    let cancel = CancellationToken::new();
    let pki = Arc::clone(server.pki());
    let issue: skiff_controllers::IssueToken =
        Arc::new(move |account, secret| Ok(secret_token::issue(&pki, account, secret)?));
    let client = wrap_client(server.client(manager));
    let config =
        skiff_controllers::Config { ca_pem: "a CA".into(), issue_token: Some(issue), ..config };
    let run = skiff_controllers::run(client, config, cancel.clone());
    (cancel, tokio::spawn(run))
}

/// Calls `probe` repeatedly until it returns a value. Panics after a timeout, with `what` in the
/// message.
async fn eventually<T, F: Future<Output = Option<T>>>(
    what: &str,
    mut probe: impl FnMut() -> F,
) -> T {
    let start = Instant::now();
    loop {
        if let Some(value) = probe().await {
            return value;
        }
        assert!(start.elapsed() < scaled(WAIT_TIMEOUT), "waited in vain for {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Advances Tokio's clock by `time`, in small steps whenever no task has work. This needs a
/// single-threaded runtime.
async fn fast_forward(time: Duration) {
    tokio::time::pause();
    let started_at = tokio::time::Instant::now();
    while started_at.elapsed() < time {
        tokio::time::sleep(Duration::from_millis(100)).await;
        // The paused clock does not advance during a blocking task. This gives the store's thread
        // real time to respond.
        let sleep_in_real_time = || std::thread::sleep(scaled(Duration::from_millis(5)));
        tokio::task::spawn_blocking(sleep_in_real_time).await.unwrap();
    }
    tokio::time::resume();
}

/// Deserializes a Kubernetes object, or a part of an object, from JSON. Panics if the JSON does not
/// match the type.
#[track_caller]
fn typed<T: serde::de::DeserializeOwned>(value: serde_json::Value) -> T {
    serde_json::from_value(value).unwrap()
}
