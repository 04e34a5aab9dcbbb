//! Remembers when the schedule of each CronJob was last changed.
//!
//! Suppose that a user moves a daily run from 22:00 to 08:00, and does so at noon. Today's 08:00
//! then looks like a missed run, which would start at once. The controller avoids this by ignoring
//! the scheduled times before the change.
//!
//! The next leader needs the time of the change too, so the time is saved in the ConfigMap
//! `kube-system/skiff-schedule-changes`. It is not saved in the CronJob itself, because tools such
//! as Terraform report each foreign annotation as a difference.

use std::collections::HashMap;
use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::batch::v1::CronJob;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Patch, PatchParams, PostParams};
use kube::core::ObjectMeta;
use parking_lot::Mutex;
use serde_json::{Map, Value, json};

use super::plan::last_recorded_run;
use crate::framework::context::Context;
use crate::framework::error::is_already_exists;
use crate::framework::meta::{self, Key};

const CONFIG_MAP_NAMESPACE: &str = "kube-system";
const CONFIG_MAP_NAME: &str = "skiff-schedule-changes";
/// The clocks of two masters may differ by this much.
const MAX_CLOCK_DIFFERENCE: SignedDuration = SignedDuration::from_mins(5);

/// A stored CronJob may have the time of its schedule's change in this annotation. The controller
/// obeys the annotation and removes it at the next run, but never adds it.
pub(super) const OLD_ANNOTATION: &str = "skiff.dev/schedule-changed-at";

/// Knows when the schedules of CronJobs were changed, and saves these times for the next leader.
pub(super) struct ScheduleChanges {
    context: Context,
    observer: ScheduleObserver,
}

/// Keeps the times of the schedule changes that this leader has seen itself. Clones share the
/// times.
#[derive(Clone, Default)]
pub(super) struct ScheduleObserver {
    change_times: Arc<Mutex<HashMap<Key, Timestamp>>>,
}

impl ScheduleObserver {
    /// Takes note of a change in the cache of CronJobs.
    pub(super) fn observe(&self, old: Option<&CronJob>, new: Option<&CronJob>) {
        let Some(old) = old else { return };
        let key = Key::of(&old.metadata);
        let mut change_times = self.change_times.lock();
        let Some(new) = new else {
            change_times.remove(&key);
            return;
        };
        if schedule_and_time_zone(old) != schedule_and_time_zone(new) {
            change_times.insert(key, meta::now());
        } else if let Some(changed_at) = annotated_change(old) {
            // The update may have removed the annotation, so keep the annotation's time.
            change_times.entry(key).or_insert(changed_at);
        }
    }

    fn observed_change(&self, key: &Key) -> Option<Timestamp> {
        self.change_times.lock().get(key).copied()
    }
}

impl ScheduleChanges {
    pub(super) fn new(context: &Context) -> Self {
        Self { context: context.clone(), observer: ScheduleObserver::default() }
    }

    /// Returns the observer, to which the caller must report each change of a CronJob.
    pub(super) fn observer(&self) -> ScheduleObserver {
        self.observer.clone()
    }

    /// Returns when the CronJob's schedule was last changed, if that is known.
    pub(super) fn last_change(&self, key: &Key, cron: &CronJob) -> Option<Timestamp> {
        let observed = self.observer.observed_change(key);
        let saved = self.saved_change(key);
        let change_times = [observed, saved, annotated_change(cron)].into_iter().flatten();
        change_times.filter(|changed_at| !is_in_future(*changed_at)).max()
    }

    /// Saves the change that this leader has observed, unless it is saved already or no longer
    /// needed.
    pub(super) async fn ensure_saved(&self, key: &Key, cron: &CronJob) -> kube::Result<()> {
        let Some(changed_at) = self.observer.observed_change(key) else { return Ok(()) };
        let is_saved = self.saved_change(key) >= Some(changed_at);
        if is_saved || has_run_since(cron, changed_at) || is_in_future(changed_at) {
            return Ok(());
        }
        self.save(key, changed_at).await
    }

    async fn save(&self, key: &Key, changed_at: Timestamp) -> kube::Result<()> {
        let api = self.context.api_in::<ConfigMap>(CONFIG_MAP_NAMESPACE);

        // The first change of a schedule creates the ConfigMap.
        if self.cached_config_map().is_none() {
            let metadata = ObjectMeta {
                namespace: Some(CONFIG_MAP_NAMESPACE.to_owned()),
                name: Some(CONFIG_MAP_NAME.to_owned()),
                ..ObjectMeta::default()
            };
            let data = [(data_key(key), changed_at.to_string())].into();
            let config_map = ConfigMap { metadata, data: Some(data), ..ConfigMap::default() };
            match api.create(&PostParams::default(), &config_map).await {
                Err(error) if is_already_exists(&error) => {}
                result => return result.map(drop),
            }
        }

        // The same patch removes the outdated entries, so that the ConfigMap does not keep growing.
        let mut data = Map::new();
        for outdated_key in self.outdated_data_keys() {
            data.insert(outdated_key, Value::Null);
        }
        data.insert(data_key(key), json!(changed_at.to_string()));
        let patch = Patch::Merge(json!({ "data": data }));
        api.patch(CONFIG_MAP_NAME, &PatchParams::default(), &patch).await.map(drop)
    }

    /// Returns the keys of the ConfigMap whose CronJob was deleted, or has run since the change.
    fn outdated_data_keys(&self) -> Vec<String> {
        let Some(config_map) = self.cached_config_map() else { return Vec::new() };
        let is_needed = |data_key: &str| -> Option<bool> {
            let (namespace, name) = data_key.split_once('.')?;
            let key = Key::new(namespace, name);
            let cron = self.context.caches.cron_jobs.get(&key)?;
            let changed_at = self.last_change(&key, &cron)?;
            Some(!has_run_since(&cron, changed_at))
        };
        let data_keys = config_map.data.iter().flat_map(|data| data.keys());
        data_keys.filter(|data_key| is_needed(data_key) != Some(true)).cloned().collect()
    }

    fn saved_change(&self, key: &Key) -> Option<Timestamp> {
        let config_map = self.cached_config_map()?;
        let text = config_map.data.as_ref()?.get(&data_key(key))?;
        text.parse().ok().filter(|changed_at| !is_in_future(*changed_at))
    }

    fn cached_config_map(&self) -> Option<Arc<ConfigMap>> {
        let key = Key::new(CONFIG_MAP_NAMESPACE, CONFIG_MAP_NAME);
        self.context.caches.schedule_changes.get(&key)
    }
}

/// Removes [`OLD_ANNOTATION`] if the CronJob has run since the annotation's time.
pub(super) fn remove_outdated_annotation(cron: &mut CronJob) {
    let Some(changed_at) = annotated_change(cron) else { return };
    if has_run_since(cron, changed_at)
        && let Some(annotations) = &mut cron.metadata.annotations
    {
        annotations.remove(OLD_ANNOTATION);
    }
}

/// Returns the CronJob's key in the ConfigMap. The dot separates the two parts reliably, because
/// the name of a namespace contains no dot.
///
/// The key needs no UID. If a new CronJob gets the same name, its creation is later than the saved
/// change, so the change has no effect.
fn data_key(key: &Key) -> String {
    format!("{}.{}", key.namespace, key.name)
}

/// Returns whether a time must come from a wrong clock. Obeying such a time would stop the CronJob
/// until then, even if the user changes the schedule or creates the CronJob again.
fn is_in_future(changed_at: Timestamp) -> bool {
    changed_at.duration_since(meta::now()) > MAX_CLOCK_DIFFERENCE
}

fn has_run_since(cron: &CronJob, changed_at: Timestamp) -> bool {
    last_recorded_run(cron) >= Some(changed_at)
}

fn annotated_change(cron: &CronJob) -> Option<Timestamp> {
    meta::annotation(&cron.metadata, OLD_ANNOTATION)?.parse().ok()
}

fn schedule_and_time_zone(cron: &CronJob) -> Option<(&str, Option<&str>)> {
    cron.spec.as_ref().map(|spec| (spec.schedule.as_str(), spec.time_zone.as_deref()))
}
