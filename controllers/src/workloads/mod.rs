//! The controllers that run pods, scale them, and limit how many of them may be disrupted.
//!
//! Begin reading with `replicaset`. The modules `backoff`, `claim`, `pod_control`, `revisions` and
//! `scale` are helpers that these controllers share.

pub(crate) mod autoscaler;
pub(crate) mod backoff;
pub(crate) mod claim;
pub(crate) mod cronjob;
pub(crate) mod daemonset;
pub(crate) mod deployment;
pub(crate) mod disruption;
pub(crate) mod job;
pub(crate) mod pod_control;
pub(crate) mod replicaset;
pub(crate) mod revisions;
pub(crate) mod scale;
pub(crate) mod statefulset;
