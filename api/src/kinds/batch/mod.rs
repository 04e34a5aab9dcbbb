//! The API group `batch`, whose kinds run pods to completion, either once (Job) or on a schedule
//! (CronJob).

mod cron_job;
mod job;

use crate::catalogue::Resource;

/// The base for the catalogue entries of this API group. It contains the fields that they share.
const BATCH: Resource = Resource { group: "batch", ..Resource::BASE };

pub(crate) const ENTRIES: &[Resource] = &[cron_job::ENTRY, job::ENTRY];
