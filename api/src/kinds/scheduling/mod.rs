//! The API group `scheduling.k8s.io`, whose kind PriorityClass defines the priorities of pods.

mod priority_class;

use crate::catalogue::Resource;

pub(crate) const ENTRIES: &[Resource] = &[priority_class::ENTRY];
