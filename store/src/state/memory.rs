//! An implementation of the saved state that exists only in memory, for tests.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{SavedDataSummary, StateError, StateStore, StateUpdate, UnverifiedStoreData};
use crate::types::{Entry, Event, Key};

/// A fake for tests, which saves the store's entries and watch events in memory instead of on disk.
#[derive(Default)]
pub(crate) struct MemoryState {
    meta: Option<SavedDataSummary>,
    entries: BTreeMap<Key, Arc<Entry>>,
    events: Vec<(Event, u32, u32)>,
}

impl StateStore for MemoryState {
    fn load(&mut self) -> Result<UnverifiedStoreData, StateError> {
        let entries =
            self.entries.iter().map(|(key, entry)| (key.clone(), entry.clone())).collect();
        Ok(UnverifiedStoreData { meta: self.meta.clone(), entries, events: self.events.clone() })
    }

    fn save(&mut self, save: &StateUpdate) -> Result<(), StateError> {
        for change in &save.changes {
            if let Some(old) = &change.old {
                self.entries.remove(&old.key);
            }
            if let Some(new) = &change.new {
                self.entries.insert(new.key.clone(), new.clone());
            }
        }
        for (event, index, count) in super::tree::enumerate_events_per_revision(&save.events) {
            self.events.push((event.as_ref().clone(), index, count));
        }
        self.events.retain(|(event, _, _)| event.revision > save.meta.floor);
        self.meta = Some(save.meta.clone());
        Ok(())
    }

    fn delete_all(&mut self) -> Result<(), StateError> {
        *self = Self::default();
        Ok(())
    }

    fn size_bytes(&self) -> u64 {
        0
    }
}
