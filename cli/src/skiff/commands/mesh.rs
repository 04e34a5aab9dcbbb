//! `skiff mesh`: the command that runs inside the pods of the mesh proxy.

use std::net::IpAddr;

use anyhow::Context;
use clap::Args;
use skiff_mesh_node::Config;

/// Flags of `skiff mesh`.
#[derive(Debug, Args)]
pub(crate) struct MeshArgs {
    /// Addresses of this node, one for each IP family
    #[arg(
        long,
        value_name = "IP",
        env = "SKIFF_MESH_ADDRESS",
        value_delimiter = ',',
        required = true
    )]
    address: Vec<IpAddr>,
    /// Name of this node
    #[arg(long, value_name = "NAME", env = "SKIFF_NODE_NAME")]
    node_name: String,
    /// Name of this pod
    #[arg(long, value_name = "NAME", env = "SKIFF_POD_NAME")]
    pod_name: String,
    /// Log level, either for everything or for each module
    #[arg(long, value_name = "FILTER", env = "SKIFF_LOG", default_value = "info")]
    pub(crate) log: String,
}

/// Runs the mesh proxy. After SIGTERM or Ctrl-C, the proxy keeps running as long as pods depend on
/// it.
pub(crate) async fn run(args: MeshArgs) -> anyhow::Result<()> {
    let cluster = kube::Config::incluster().context(
        "the mesh proxy is not running in a pod; `skiffctl mesh enable NAMESPACE` starts \
         the mesh",
    )?;
    let client = skiff_client::connect_in_pod(cluster)?;
    let config = Config { node: args.node_name, addresses: args.address, pod: args.pod_name };
    let stop = Box::pin(super::gateway::stop_signal()?);
    skiff_mesh_node::run(client, config, stop).await.context("the mesh cannot run")
}
