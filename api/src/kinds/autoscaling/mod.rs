//! The API group `autoscaling`, whose kind HorizontalPodAutoscaler adjusts the number of a
//! workload's replicas based on metrics.

mod horizontal_pod_autoscaler;

use crate::catalogue::Resource;
use crate::kinds::autoscaling::horizontal_pod_autoscaler::V1;

pub(crate) const ENTRIES: &[Resource] = &[horizontal_pod_autoscaler::ENTRY, V1];
