//! The API group `policy`, whose kind PodDisruptionBudget limits voluntary disruptions of pods,
//! such as evictions.

mod pod_disruption_budget;

use crate::catalogue::Resource;

pub(crate) const ENTRIES: &[Resource] = &[pod_disruption_budget::ENTRY];
