//! Tracks the newest revision that a watch has delivered, for traces.

use kube::Resource;
use kube::runtime::watcher::Event;

/// Raises `newest` to the revision of an event.
pub(crate) fn note<K: Resource>(newest: &mut u64, event: &Event<K>) {
    match event {
        Event::Apply(object) | Event::InitApply(object) | Event::Delete(object) => {
            let version = object.meta().resource_version.as_deref().unwrap_or_default();
            *newest = version.parse().unwrap_or(0).max(*newest);
        }
        Event::Init | Event::InitDone => {}
    }
}
