//! Records the Events about pods and the node that `kubectl describe` shows.
//!
//! The recorder of `skiff_client` writes the Events, with a rate limit for each object. If the API
//! server is unavailable or the queue is full, Events are dropped, but they still appear in the
//! log.
//!
//! Left out: some of the kubelet's Event reasons. They are for features that the agent lacks, or
//! for failures that already appear in the log or in the node's conditions. `FreeDiskSpaceFailed`
//! would be misleading, because most of the disk may not belong to Skiff. `ExceededGracePeriod`
//! cannot occur, because Docker kills a container at the end of its grace period.

use k8s_openapi::api::core::v1::{Node, ObjectReference, Pod};
use kube::api::ObjectMeta;
use skiff_client::RecorderOptions;
pub(crate) use skiff_client::Severity;
use tokio_util::sync::CancellationToken;
use tracing::info;

/// Queues Events, which a background task writes to the API. Cloning a recorder is cheap.
#[derive(Clone)]
pub(crate) struct Recorder(skiff_client::Recorder);

/// Identifies the object that a Kubernetes Event is about, such as a pod or a node.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub(crate) struct About {
    kind: String,
    namespace: String,
    name: String,
    /// The object's UID.
    pub uid: String,
    field_path: Option<String>,
}

impl About {
    /// Refers to a pod, or to one of the pod's containers if `container` is given.
    pub(crate) fn pod(pod: &Pod, container: Option<&str>) -> Self {
        let field_path = container.map(|name| {
            let spec = pod.spec.as_ref();
            let inits = spec.iter().flat_map(|spec| spec.init_containers.iter().flatten());
            let ephemeral = spec.iter().flat_map(|spec| spec.ephemeral_containers.iter().flatten());
            let list = if inits.into_iter().any(|init| init.name == name) {
                "initContainers"
            } else if ephemeral.into_iter().any(|container| container.name == name) {
                "ephemeralContainers"
            } else {
                "containers"
            };
            format!("spec.{list}{{{name}}}")
        });
        Self { field_path, ..Self::from_metadata("Pod", &pod.metadata) }
    }

    /// Refers to a node. The node's name is also used as the UID, because kubectl looks up a node's
    /// Events in that way.
    pub(crate) fn node(name: &str) -> Self {
        Self { kind: "Node".into(), uid: name.into(), name: name.into(), ..Self::default() }
    }

    pub(crate) fn from_metadata(kind: &str, meta: &ObjectMeta) -> Self {
        Self {
            kind: kind.into(),
            namespace: meta.namespace.clone().unwrap_or_default(),
            name: meta.name.clone().unwrap_or_default(),
            uid: meta.uid.clone().unwrap_or_default(),
            field_path: None,
        }
    }
}

impl Recorder {
    /// Returns a recorder, and the task that writes the recorded Events with this node as their
    /// source.
    pub(crate) fn new(
        client: kube::Client,
        node: String,
        cancel: CancellationToken,
    ) -> (Self, impl Future<Output = ()>) {
        let options =
            RecorderOptions { host: Some(node), is_rate_limited: true, ..Default::default() };
        let (recorder, write) = skiff_client::Recorder::new(client, options);
        (Self(recorder), async move { cancel.run_until_cancelled(write).await.unwrap_or_default() })
    }

    /// Returns a recorder for tests, which only logs Events and does not write them to the API.
    #[cfg(test)]
    pub(crate) fn silent() -> Self {
        Self(skiff_client::Recorder::silent())
    }

    /// Records an event about a pod or one of its containers.
    pub(crate) fn pod(
        &self,
        pod: &Pod,
        container: Option<&str>,
        severity: Severity,
        reason: &str,
        message: impl Into<String>,
    ) {
        self.about(About::pod(pod, container), severity, reason, message);
    }

    /// Records an event about the node.
    pub(crate) fn node(
        &self,
        node: &Node,
        severity: Severity,
        reason: &str,
        message: impl Into<String>,
    ) {
        let name = node.metadata.name.as_deref().unwrap_or_default();
        self.about(About::node(name), severity, reason, message);
    }

    /// Records an event about any object.
    pub(crate) fn about(
        &self,
        about: About,
        severity: Severity,
        reason: &str,
        message: impl Into<String>,
    ) {
        let message = message.into();
        info!(
            kind = %about.kind,
            namespace = %about.namespace,
            name = %about.name,
            reason,
            message,
            "event"
        );
        let regarding = ObjectReference {
            api_version: Some("v1".into()),
            kind: Some(about.kind),
            namespace: Some(about.namespace).filter(|namespace| !namespace.is_empty()),
            name: Some(about.name),
            uid: Some(about.uid),
            field_path: about.field_path,
            resource_version: None,
        };
        self.0.record("kubelet", &regarding, severity, reason.to_owned(), message);
    }
}
