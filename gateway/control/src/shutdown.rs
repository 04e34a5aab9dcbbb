//! Decides when a gateway that was told to stop closes its ports.
//!
//! Clients reach a stopping pod until three things have happened:
//!
//! 1. The pod that replaces it has taken over the node's ports.
//! 2. The leading gateway has deleted the stopping pod's EndpointSlices.
//! 3. Every node has removed these endpoints from its rules.
//!
//! The gateway sees the first two steps in its watches. Nodes do not report the third step, so the
//! gateway allows a fixed time for it. Meanwhile it serves requests and follows changes as usual.

use std::time::Duration;

use futures::future::BoxFuture;
use tokio::time::{Instant, sleep_until};
use tracing::info;

use crate::kind::{Kind, ObjectKey};
use crate::model::GatewayModel;
use crate::objects::WatchedObjects;
use crate::publish::address::pod_has_endpoint_slices;
use crate::resources::node::{Pod, PodStatus};

/// The time that the DaemonSet controller gets to create a replacement if the only gateway pod
/// stops.
const AWAIT_REPLACEMENT: Duration = Duration::from_secs(2);
/// The time that slow nodes get to remove the stopping pod's endpoints from their Service rules.
const AWAIT_LATE_NODES: Duration = Duration::from_secs(10);
/// The longest time that a stopping gateway keeps its ports open. Together with the time for
/// running requests to finish, it fits into a grace period of 30 s.
const LONGEST_WAIT: Duration = Duration::from_secs(18);

/// The event for which a stopping gateway waits before it closes its ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ShutdownWaitReason {
    /// The gateway serves no route, so no client needs it.
    Nothing,
    /// The stopping pod is the only gateway pod. It waits briefly, because a replacement pod may be
    /// created in a moment.
    Replacement,
    /// The stopping gateway waits for other pods to take over its traffic. Either the new gateway
    /// pod on this node is not ready yet, or EndpointSlices still list the stopping pod.
    Handover,
    /// Other gateway pods have taken over the traffic. The stopping gateway waits for slow nodes,
    /// which may still send connections to it.
    LateNodes,
}

impl ShutdownWaitReason {
    /// Finds out what a stopping gateway still has to wait for before it may close its ports.
    /// `own_name` is the name of the gateway's pod.
    pub(crate) fn from_objects(
        objects: &WatchedObjects,
        model: &GatewayModel,
        own_name: Option<&str>,
    ) -> Self {
        let Some(own_name) = own_name else { return Self::Nothing };
        if model.frontends.is_empty() {
            return Self::Nothing;
        }
        let own_pod: Pod =
            objects.decode(&ObjectKey::new(Kind::Pod, skiff_api::gateway::NAMESPACE, own_name));

        let mut has_other_pods = false;
        for (key, stored) in objects.list(Kind::Pod, "") {
            let pod: Pod = stored.decode();
            if &*key.name == own_name || pod.metadata.is_deleting() {
                continue;
            }
            has_other_pods = true;
            // Check whether this pod may be the replacement for the stopping pod. A pod that has no
            // node yet also counts, because it may still be scheduled to the same node.
            let node = pod.spec.node_name;
            let may_be_successor = node.is_empty() || node == own_pod.spec.node_name;
            if may_be_successor && !stored.decode_status::<PodStatus>().is_ready() {
                return Self::Handover;
            }
        }
        if !has_other_pods {
            return Self::Replacement;
        }
        // Wait for the deletion of the pod's EndpointSlices only if the pod is terminating. If only
        // the container stops, the pod keeps its slices.
        if own_pod.metadata.is_deleting()
            && pod_has_endpoint_slices(objects, &model.frontends, own_name)
        {
            return Self::Handover;
        }
        Self::LateNodes
    }
}

/// Tracks the signal that tells the gateway to stop, and the waiting time after that signal.
pub(crate) struct Shutdown {
    signal: BoxFuture<'static, ()>,
    signalled_at: Option<Instant>,
    /// The time when other gateway pods took over this pod's traffic. Since then, the gateway waits
    /// only for slow nodes to update their Service rules.
    handed_over_at: Option<Instant>,
}

impl Shutdown {
    pub(crate) fn new(signal: BoxFuture<'static, ()>) -> Self {
        Self { signal, signalled_at: None, handed_over_at: None }
    }

    /// Waits for the signal to stop, and returns the time at which it was first seen. This method
    /// is cancel-safe.
    pub(crate) async fn wait_for_stop_signal(&mut self) -> Instant {
        if let Some(time) = self.signalled_at {
            return time;
        }
        (&mut self.signal).await;
        info!("stopping as soon as no node sends connections to this pod");
        *self.signalled_at.insert(Instant::now())
    }

    /// Waits for the signal to stop, and then until the gateway may close its ports. This method is
    /// cancel-safe.
    ///
    /// The closure `awaited` tells what the gateway still has to wait for. It is called only once,
    /// after the signal. Its answer depends on the watched objects, so cancel this method and call
    /// it again whenever they change.
    pub(crate) async fn wait_until_ports_may_close(
        &mut self,
        awaited: impl FnOnce() -> ShutdownWaitReason,
    ) {
        let signalled_at = self.wait_for_stop_signal().await;
        let latest = skiff_util::clock::after(signalled_at, LONGEST_WAIT);
        let earlier_handover = self.handed_over_at.take();
        let deadline = match awaited() {
            ShutdownWaitReason::Nothing => return,
            ShutdownWaitReason::Replacement => {
                skiff_util::clock::after(signalled_at, AWAIT_REPLACEMENT)
            }
            ShutdownWaitReason::Handover => latest,
            ShutdownWaitReason::LateNodes => {
                let handed_over_at = earlier_handover.unwrap_or_else(Instant::now);
                self.handed_over_at = Some(handed_over_at);
                skiff_util::clock::after(handed_over_at, AWAIT_LATE_NODES)
            }
        };
        sleep_until(deadline.min(latest)).await;
    }
}

#[cfg(test)]
mod tests {
    use skiff_client::Change;

    use super::*;
    use crate::tests::{Cluster, named_object};

    #[tokio::test(start_paused = true)]
    async fn late_nodes_get_their_time_after_the_handover_and_every_wait_ends() {
        // Each case contains the duration of the hand-over in seconds, the state after the
        // hand-over, and the expected seconds until the ports close.
        let cases = [
            (0, ShutdownWaitReason::Nothing, 0),
            (0, ShutdownWaitReason::Replacement, 2),
            (0, ShutdownWaitReason::LateNodes, 10),
            (5, ShutdownWaitReason::LateNodes, 15),
            (12, ShutdownWaitReason::LateNodes, 18),
            (60, ShutdownWaitReason::LateNodes, 18),
        ];
        for (handover_seconds, afterwards, expected_seconds) in cases {
            let began = Instant::now();
            let mut shutdown = Shutdown::new(Box::pin(async {}));
            let awaited = || match began.elapsed().as_secs() < handover_seconds {
                true => ShutdownWaitReason::Handover,
                false => afterwards,
            };
            // An event interrupts the wait once a second.
            let second = Duration::from_secs(1);
            while tokio::time::timeout(second, shutdown.wait_until_ports_may_close(awaited))
                .await
                .is_err()
            {}
            assert_eq!(began.elapsed().as_secs(), expected_seconds, "{handover_seconds} s");
        }
    }

    #[test]
    fn a_deleted_pod_waits_for_its_successor_and_for_the_end_of_its_slices() {
        let awaited = |cluster: &Cluster| {
            ShutdownWaitReason::from_objects(&cluster.objects, &cluster.model, Some("p"))
        };
        assert_eq!(awaited(&Cluster::default()), ShutdownWaitReason::Nothing);

        let mut cluster = Cluster::new();
        let deleted =
            "{metadata: {deletionTimestamp: '2026-01-01T00:00:00Z'}, spec: {nodeName: one}}";
        cluster.put(Kind::Pod, "kube-system/p", deleted);
        assert_eq!(awaited(&cluster), ShutdownWaitReason::Replacement);

        cluster.put(Kind::Pod, "kube-system/next", "spec: {nodeName: two}");
        assert_eq!(
            awaited(&cluster),
            ShutdownWaitReason::LateNodes,
            "a pod of another node is no successor"
        );

        cluster.put(Kind::Pod, "kube-system/next", "spec: {nodeName: one}");
        assert_eq!(awaited(&cluster), ShutdownWaitReason::Handover);

        let ready =
            "{spec: {nodeName: one}, status: {conditions: [{type: Ready, status: 'True'}]}}";
        cluster.put(Kind::Pod, "kube-system/next", ready);
        cluster.put(Kind::EndpointSlice, "a/gw-skiff-p", "addressType: IPv4");
        assert_eq!(awaited(&cluster), ShutdownWaitReason::Handover);

        cluster
            .apply_event(Kind::EndpointSlice, Change::Delete(named_object("a/gw-skiff-p", "{}")));
        assert_eq!(awaited(&cluster), ShutdownWaitReason::LateNodes);
    }
}
