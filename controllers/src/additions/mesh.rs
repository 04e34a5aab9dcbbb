//! Mesh controller, which runs the mesh proxy on every node for as long as any pod needs it.
//!
//! The controller reads pods, namespaces, Nodes and Istio's CRDs. It writes the mesh's DaemonSet and
//! ServiceAccount, and annotations of their namespace. The agents, not this controller, decide when
//! a pod is a mesh member.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Namespace, Pod};
use serde_json::json;
use skiff_api::mesh::{CONDITION, MemberSelector, NAME, NAMESPACE, RUNNING, TRANSLATES_ISTIO};
use skiff_api::untyped::Place as _;

use crate::additions::daemon::{self, ManagedDaemonSet, env_var_from_field};
use crate::additions::istio::TranslatedKinds;
use crate::framework::cache::Cache;
use crate::framework::context::Context;
use crate::framework::error::Error;
use crate::framework::meta::{self, Key};
use crate::framework::pods;
use crate::framework::queue::Queue;
use crate::framework::runner::{Controller, NextReconcile};

/// The maximum time that a replaced mesh proxy keeps serving its open connections.
const DRAIN_SECONDS: u32 = 3600;

pub(crate) struct MeshController {
    context: Context,
    istio: TranslatedKinds,
    daemon: ManagedDaemonSet,
}

impl MeshController {
    /// Creates the controller and its work queue. The queue has only one key, because each pass
    /// handles the whole cluster.
    pub(crate) fn new(
        context: &Context,
        istio: TranslatedKinds,
    ) -> (Arc<Self>, Queue<&'static str>) {
        let queue = Queue::new();
        let namespaces = context.caches.namespaces.clone();
        queue.watches(&namespaces, |old, new| {
            let [old, new] = [old, new].map(|namespace| {
                namespace
                    .map(|namespace| MemberSelector::of(&namespace.metadata))
                    .unwrap_or_default()
            });
            (old != new).then_some(NAME)
        });
        queue.watches(&istio.definitions, |_, _| Some(NAME));
        let kinds = istio.clone();
        queue.watches(&context.caches.pods, move |old, new| {
            let [old, new] =
                [old, new].map(|pod| pod.is_some_and(|pod| needs_mesh(pod, &namespaces, &kinds)));
            (old != new).then_some(NAME)
        });
        let daemon = ManagedDaemonSet::new(NAME, mesh_daemon_set_templates, context, &queue);
        (Arc::new(Self { context: context.clone(), istio, daemon }), queue)
    }

    /// Adds the annotation `key` to the mesh's namespace, or removes it.
    async fn ensure_annotation(&self, key: &str, is_desired: bool) -> Result<(), Error> {
        if has_annotation(&self.context.caches.namespaces, key) == is_desired {
            return Ok(());
        }
        self.daemon.annotate_namespace(key, is_desired.then_some("true")).await
    }
}

impl Controller for MeshController {
    type Key = &'static str;
    const NAME: &'static str = "mesh";

    async fn pass(&self, _: &&'static str) -> Result<NextReconcile, Error> {
        self.istio.definitions.wait_until_synced().await;
        self.ensure_annotation(TRANSLATES_ISTIO, self.istio.has_any()).await?;

        let caches = &self.context.caches;
        let is_used =
            caches.pods.all().iter().any(|pod| needs_mesh(pod, &caches.namespaces, &self.istio));
        // An annotation on the mesh's namespace tells the gateway that the mesh is running. Set it
        // before the mesh proxies start. The gateway then knows about the mesh before any pod joins
        // it.
        self.ensure_annotation(RUNNING, is_used || self.daemon.cached_daemon_set().is_some())
            .await?;
        self.daemon.ensure_deployed_while_used(is_used).await
    }
}

/// Returns true if the pod needs the mesh proxy. A pod that leaves the mesh still needs the proxy
/// while its traffic is captured. The pod keeps its mesh condition during that time.
fn needs_mesh(pod: &Pod, namespaces: &Cache<Namespace>, istio: &TranslatedKinds) -> bool {
    let members = member_selector(namespaces, istio, meta::namespace(&pod.metadata));
    !pods::is_terminal(pod) && (members.is_wanted(pod) || pods::condition(pod, CONDITION).is_some())
}

/// Returns the selector of the mesh's members in the namespace `name`.
pub(super) fn member_selector(
    namespaces: &Cache<Namespace>,
    istio: &TranslatedKinds,
    name: &str,
) -> MemberSelector {
    let namespace = namespaces.get(&Key::new("", name));
    let members = namespace.map(|namespace| MemberSelector::of(&namespace.metadata));
    members.unwrap_or_default().obeying_istio(istio.has_any())
}

pub(super) fn is_mesh_marked_as_running(namespaces: &Cache<Namespace>) -> bool {
    has_annotation(namespaces, RUNNING)
}

fn has_annotation(namespaces: &Cache<Namespace>, key: &str) -> bool {
    let namespace = namespaces.get(&Key::new("", NAMESPACE));
    namespace.is_some_and(|namespace| meta::annotation(&namespace.metadata, key).is_some())
}

/// Returns the templates for the mesh proxy's DaemonSet: a pod template, and no Secret. The pod has
/// no volume, because the node's agent mounts the proxy's socket by itself.
fn mesh_daemon_set_templates() -> daemon::DaemonSetTemplates {
    let env = json!([
        env_var_from_field("SKIFF_POD_NAME", "metadata.name"),
        env_var_from_field("SKIFF_NODE_NAME", "spec.nodeName"),
        env_var_from_field("SKIFF_MESH_ADDRESS", "status.hostIPs"),
    ]);
    // The proxy needs these capabilities to enter the pods' network namespaces, and to bind the
    // addresses of the pods' clients there.
    let container = daemon::skiff_container("mesh", env, &["SYS_ADMIN", "NET_ADMIN"]);
    let mut template = daemon::pod_template(NAME, container, None);
    let security =
        json!({"appArmorProfile": {"type": "Unconfined"}, "seLinuxOptions": {"type": "spc_t"}});
    template.put(&["spec", "securityContext"], security);
    // Tolerate all taints, because mesh members may run on any node and have no network without
    // this pod.
    template.put(&["spec", "tolerations"], json!([{"operator": "Exists"}]));
    template.put(&["spec", "priorityClassName"], "system-node-critical");
    template.put(&["spec", "terminationGracePeriodSeconds"], DRAIN_SECONDS);
    daemon::DaemonSetTemplates { template, secret: None }
}
