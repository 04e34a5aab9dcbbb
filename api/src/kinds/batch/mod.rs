//! The API group `batch`, whose kinds run pods to completion, either once (Job) or on a schedule
//! (CronJob).

mod cron_job;
mod job;

use crate::catalogue::Resource;

/// The settings that all resources of the API group `batch` share. The definitions of Job and
/// CronJob take their remaining fields from this constant.
const BATCH: Resource = Resource { group: "batch", ..Resource::BASE };

pub(crate) const ENTRIES: &[Resource] = &[cron_job::ENTRY, job::ENTRY];
