//! Decides whether a running pod gets the new resources that its spec requests.
//!
//! A user can change the CPU and memory of a running pod, which is called an in-place resize. The
//! node may not have enough free resources for that. So the pod worker, the task that manages the
//! pod, checks whether a requested resize fits. It does so each time before it chooses its next
//! steps. If the resize does not fit, the pod keeps its old resources.
//!
//! The calculations are in `pod/resize.rs`.

use std::sync::Arc;

use k8s_openapi::api::core::v1::PodStatus;

use super::Worker;
use crate::pod::model::PendingResize;
use crate::pod::resize;

impl Worker {
    /// Sets `self.desired` to the pod with the resources that the pod should have now. These are
    /// the requested resources if they fit on the node, and the old resources otherwise.
    pub(super) fn admit_resize(&mut self) {
        // The pod's status shows its current CPU and memory, and its spec shows the requested
        // amounts. If they differ, the node must decide whether the resize fits, unless it has
        // already allowed that resize.
        let status = self.newest_status();
        let needs_decision = status.is_some_and(|status| resize::is_asked(&self.pod, status))
            && !self.inbox.is_resize_allowed(&self.pod);
        let pending = if needs_decision { self.allow_resize_if_it_fits() } else { None };

        // While the resize is pending, plan the pod with the resources that it already has.
        let desired = match status {
            Some(status) if pending.is_some() => Arc::new(resize::as_given(&self.pod, status)),
            _ => self.pod.clone(),
        };
        // A downward API volume may contain the pod's resource requests and limits.
        self.volumes.is_stale |= desired.spec != self.desired.spec;
        self.desired = desired;

        // A deferred resize is checked again when another pod frees some resources.
        let is_deferred = pending.as_ref().is_some_and(PendingResize::is_deferred);
        self.inbox.set_resize_deferred(is_deferred);
        self.observed.resize_pending = pending;
    }

    /// Returns the status that this worker has last written, or else the status from the API.
    fn newest_status(&self) -> Option<&PodStatus> {
        match &self.reporting.last_accepted {
            Some(reported) => Some(&reported.status),
            None => self.pod.status.as_ref(),
        }
    }

    /// Allows the requested resize and returns `None` if the new resources fit on the node.
    /// Otherwise returns the reason why the resize cannot happen now.
    fn allow_resize_if_it_fits(&self) -> Option<PendingResize> {
        // Hold the lock until the resize has been allowed or refused, so that two pods cannot both
        // take the same free resources.
        let _resize_guard = self.ctx.pods.resize_lock.lock();

        let pods = self.ctx.pods.pods_with_resize_permission();
        let others = pods.iter().map(|(pod, is_resize_allowed)| (pod.as_ref(), *is_resize_allowed));
        let allocatable = &self.ctx.allocatable;
        let used_by_others = resize::used_by_others(&self.pod, others, allocatable);

        let pending = resize::judge(&self.pod, allocatable, &used_by_others);
        if pending.is_none() {
            self.inbox.allow_resize(&self.pod);
        }
        pending
    }
}
