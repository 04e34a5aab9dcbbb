//! Records events about pods and the node, as `kubectl describe` shows them.
//!
//! The client's recorder writes them, limited for each object. When the API is unavailable
//! or the queue is full, events are dropped; the log keeps them.
//!
//! Left out: the kubelet's reasons for features that the agent lacks, and for failures that show
//! in the log or in the node's conditions. `FreeDiskSpaceFailed` would mislead, because most of
//! the disk may not be Skiff's. `ExceededGracePeriod` cannot occur, because Docker kills a
//! container at the end of its grace period.

use k8s_openapi::api::core::v1::{Node, ObjectReference, Pod};
use kube::api::ObjectMeta;
use skiff_client::RecorderOptions;
pub use skiff_client::Severity;
use tokio_util::sync::CancellationToken;
use tracing::info;

/// Queues events; cheap to clone.
#[derive(Clone)]
pub struct Recorder(skiff_client::Recorder);

/// The object that an event concerns.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct About {
    kind: String,
    namespace: String,
    name: String,
    /// The object's UID.
    pub uid: String,
    field_path: Option<String>,
}

impl About {
    /// A pod, or one of its containers.
    pub fn pod(pod: &Pod, container: Option<&str>) -> Self {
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

    /// Node events carry the name as UID, because kubectl looks them up by it.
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
    /// A recorder and the task that writes its events under this node's name.
    pub fn new(
        client: kube::Client,
        node: String,
        cancel: CancellationToken,
    ) -> (Self, impl Future<Output = ()>) {
        let options =
            RecorderOptions { host: Some(node), is_rate_limited: true, ..Default::default() };
        let (recorder, write) = skiff_client::Recorder::new(client, options);
        (Self(recorder), async move { cancel.run_until_cancelled(write).await.unwrap_or_default() })
    }

    /// A recorder that only logs its events; for tests.
    pub fn silent() -> Self {
        Self(skiff_client::Recorder::silent())
    }

    /// Records an event about a pod or one of its containers.
    pub fn pod(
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
    pub fn node(&self, node: &Node, severity: Severity, reason: &str, message: impl Into<String>) {
        let name = node.metadata.name.as_deref().unwrap_or_default();
        self.about(About::node(name), severity, reason, message);
    }

    /// Records an event about any object.
    pub fn about(
        &self,
        about: About,
        severity: Severity,
        reason: &str,
        message: impl Into<String>,
    ) {
        let message = message.into();
        info!(kind = %about.kind, namespace = %about.namespace, name = %about.name, reason, message, "event");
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
