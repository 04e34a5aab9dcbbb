//! Pod cgroups for tests, which exist only in memory.

use std::collections::{BTreeSet, HashMap};

use anyhow::bail;
use async_trait::async_trait;
use parking_lot::Mutex;

use super::PodCgroups;
use super::controllers::Controller;
use crate::runtime::Limits;

/// Remembers the limits of each pod, and creates no cgroups.
#[derive(Debug, Default)]
pub(crate) struct FakeCgroups {
    inner: Mutex<FakeCgroupState>,
}

#[derive(Debug, Default)]
struct FakeCgroupState {
    limits: HashMap<String, Limits>,
    failure: Option<String>,
    missing: Vec<Controller>,
}

impl FakeCgroups {
    /// Returns the limits of a pod's cgroup, or `None` if the pod has no cgroup.
    pub(crate) fn limits(&self, uid: &str) -> Option<Limits> {
        self.inner.lock().limits.get(uid).cloned()
    }

    /// Simulates a machine that lacks `controller`.
    pub(crate) fn disable(&self, controller: Controller) {
        self.inner.lock().missing.push(controller);
    }

    /// Makes every attempt to create or update a pod's cgroup fail with `reason`. With `None`, the
    /// attempts succeed again.
    pub(crate) fn fail(&self, reason: Option<&str>) {
        self.inner.lock().failure = reason.map(str::to_owned);
    }
}

#[async_trait]
impl PodCgroups for FakeCgroups {
    fn missing(&self) -> Vec<Controller> {
        self.inner.lock().missing.clone()
    }

    async fn find(&self) {}

    fn pods(&self) -> BTreeSet<String> {
        self.inner.lock().limits.keys().cloned().collect()
    }

    async fn ensure(&self, uid: &str, limits: &Limits) -> anyhow::Result<String> {
        let mut state = self.inner.lock();
        if let Some(failure) = &state.failure {
            bail!("{failure}");
        }
        state.limits.insert(uid.to_owned(), limits.clone());
        Ok(format!("/pod/{uid}"))
    }

    async fn remove(&self, uid: &str) -> anyhow::Result<()> {
        self.inner.lock().limits.remove(uid);
        Ok(())
    }
}
