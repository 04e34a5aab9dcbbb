//! `skiff gateway`: the command that runs inside the gateway's pods.

use std::net::IpAddr;
use std::path::PathBuf;

use anyhow::Context;
use clap::Args;
use skiff_gateway_control::{self as control, Config};
use tokio::signal::unix::{SignalKind, signal};

/// Flags of `skiff gateway`.
#[derive(Debug, Args)]
pub(crate) struct GatewayArgs {
    /// Addresses of this node, one for each IP family
    #[arg(
        long,
        value_name = "IP",
        env = "SKIFF_GATEWAY_ADDRESS",
        value_delimiter = ',',
        required = true
    )]
    pub(crate) address: Vec<IpAddr>,
    /// Name of this pod; if it is not set, the gateway writes no status
    ///
    /// This is the pod in which the gateway runs. The status is the `status` field of objects such
    /// as Ingresses and Gateways.
    #[arg(long, value_name = "NAME", env = "SKIFF_POD_NAME")]
    pub(crate) pod_name: Option<String>,
    /// Token that protects the admin port; if it is not set, the port stays closed
    #[arg(long, env = "SKIFF_GATEWAY_TOKEN", hide_env_values = true)]
    pub(crate) token: Option<String>,
    /// Kubeconfig with a client certificate [default: the pod's ServiceAccount]
    #[arg(long, value_name = "FILE")]
    pub(crate) kubeconfig: Option<PathBuf>,
    /// Do not log requests
    #[arg(long, env = "SKIFF_NO_ACCESS_LOG")]
    pub(crate) no_access_log: bool,
    /// Log level, either for everything or for each module
    #[arg(long, value_name = "FILTER", env = "SKIFF_LOG", default_value = "info")]
    pub(crate) log: String,
}

/// Runs the gateway until the process receives SIGTERM or Ctrl-C.
pub(crate) async fn run(args: GatewayArgs) -> anyhow::Result<()> {
    let client = match &args.kubeconfig {
        Some(file) => {
            let user = crate::skiff::access::read_kubeconfig_file(file)?;
            crate::skiff::access::client_for_user(&user, &user.server, "skiff")?
        }
        None => skiff_client::connect_in_pod(
            kube::Config::incluster()
                .context("the gateway is not running in a pod; pass --kubeconfig")?,
        )?,
    };
    let stop = stop_signal()?;
    let config = Config {
        addresses: args.address,
        pod: args.pod_name,
        token: args.token,
        access_log: !args.no_access_log,
    };
    let outcome = control::run(client, config, Box::pin(stop)).await;
    // If the node's IP addresses have changed, the gateway must restart with the new addresses. It
    // does so without exiting, because an exit counts as a crash, and each crash lengthens the
    // container's restart back-off.
    //
    // The new addresses are passed in an environment variable. A command-line flag could override
    // that variable, so a gateway that was started with flags simply exits.
    let has_flags = std::env::args_os().len() > 2;
    let new_addresses = outcome.context("the gateway cannot start")?.filter(|_| !has_flags);
    let Some(addresses) = new_addresses else { return Ok(()) };
    let addresses = Vec::from_iter(addresses.iter().map(IpAddr::to_string)).join(",");
    crate::skiff::restart_process(Some(("SKIFF_GATEWAY_ADDRESS", addresses)))
}

/// Returns a future that completes when the process receives SIGTERM or Ctrl-C.
pub(crate) fn stop_signal() -> std::io::Result<impl Future<Output = ()>> {
    let mut terminate = signal(SignalKind::terminate())?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = tokio::signal::ctrl_c() => {}
        }
    })
}
