//! Gives the Service `kube-dns` an endpoint for as long as any node runs Kubernetes' kubelet.
//!
//! Skiff's agents respond to DNS queries themselves. On a node with a kubelet, kube-proxy needs an
//! endpoint for the queries, and that endpoint is the leading master. The controller reads Nodes
//! and writes one EndpointSlice. It also tells the master's DNS server when to run.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use kube::api::{DeleteParams, Patch, PatchParams};
use serde_json::{Value, json};
use skiff_client::Api;
use skiff_util::ip::Family;
use tokio::sync::watch;

use crate::framework::context::Context;
use crate::framework::error::{ApiErrorContext, Error, ignore_not_found};
use crate::framework::meta::{self, Key};
use crate::framework::queue::Queue;
use crate::framework::runner::{Controller, NextReconcile};

const NAMESPACE: &str = "kube-system";
const SLICE_NAME: &str = "kube-dns-skiff";

/// The DNS server that this master runs for the pods on nodes with Kubernetes' kubelet.
#[derive(Debug, Clone)]
pub struct MasterDns {
    /// The address on which the DNS server listens, for both UDP and TCP.
    pub address: SocketAddr,
    /// The controller uses this channel to send the addresses of all nodes that run Kubernetes'
    /// kubelet. Only the pods on such nodes need the master's DNS server. So the server runs only
    /// while this set is not empty.
    pub kubelets_tx: watch::Sender<BTreeSet<IpAddr>>,
}

pub(crate) struct KubeletDnsController {
    context: Context,
    server: MasterDns,
}

impl KubeletDnsController {
    /// Creates the controller and its work queue. The queue has only one key, because there is only
    /// one EndpointSlice to write.
    pub(crate) fn new(context: &Context, server: MasterDns) -> (Arc<Self>, Queue<&'static str>) {
        let queue = Queue::new();
        queue.watches(&context.caches.nodes, |old, new| {
            let [old, new] = [old, new].map(|node| node.and_then(|node| kubelet_addresses(node)));
            (old != new).then_some(SLICE_NAME)
        });
        queue.watches(&context.caches.slices, |old, new| {
            new.or(old)
                .is_some_and(|slice| meta::name(&slice.metadata) == SLICE_NAME)
                .then_some(SLICE_NAME)
        });
        (Arc::new(Self { context: context.clone(), server }), queue)
    }
}

impl Controller for KubeletDnsController {
    type Key = &'static str;
    const NAME: &'static str = "kubelet-dns";

    async fn pass(&self, _: &&'static str) -> Result<NextReconcile, Error> {
        let caches = &self.context.caches;
        let client = self.context.client.clone();
        let kubelets: BTreeSet<IpAddr> = caches
            .nodes
            .all()
            .iter()
            .filter_map(|node| kubelet_addresses(node))
            .flatten()
            .collect();
        let is_needed = !kubelets.is_empty();
        self.server.kubelets_tx.send_replace(kubelets);
        let api = Api::<Value>::of_resource(
            client,
            "discovery.k8s.io",
            "v1",
            "endpointslices",
            NAMESPACE,
        );
        let doing = || format!("write EndpointSlice {NAMESPACE}/{SLICE_NAME}");
        if is_needed {
            let slice = Patch::Apply(plan_dns_endpoint_slice(self.server.address));
            api.patch(SLICE_NAME, &PatchParams::apply(Self::NAME).force(), &slice)
                .await
                .with_action_context(doing)?;
        } else if caches.slices.get(&Key::new(NAMESPACE, SLICE_NAME)).is_some() {
            ignore_not_found(api.delete(SLICE_NAME, &DeleteParams::default()).await)
                .with_action_context(doing)?;
        }
        Ok(NextReconcile::OnChange)
    }
}

/// Returns the addresses of a node that runs Kubernetes' kubelet, or `None` for any other node. A
/// kubelet is recognized by a version that is not Skiff's.
fn kubelet_addresses(node: &Node) -> Option<Vec<IpAddr>> {
    let status = node.status.as_ref()?;
    let version = &status.node_info.as_ref()?.kubelet_version;
    let addresses =
        status.addresses.iter().flatten().filter_map(|entry| entry.address.parse().ok());
    skiff_api::node::is_version_of_kubelet(version).then(|| addresses.collect())
}

fn plan_dns_endpoint_slice(server: SocketAddr) -> Value {
    json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {"name": SLICE_NAME, "labels": {
            "kubernetes.io/service-name": "kube-dns",
            "endpointslice.kubernetes.io/managed-by": "kubelet-dns.skiff.dev",
        }},
        "addressType": Family::of(server.ip()).as_str(),
        "endpoints": [{"addresses": [server.ip()], "conditions": {"ready": true}}],
        "ports": [
            {"name": "dns", "protocol": "UDP", "port": server.port()},
            {"name": "dns-tcp", "protocol": "TCP", "port": server.port()},
        ],
    })
}
