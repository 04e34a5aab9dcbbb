//! Sends planned writes to the API server, a few objects at a time.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use kube::Client;
use kube::api::{DeleteParams, Patch, PatchParams, PostParams};
use serde_json::Value;
use skiff_api::gateway::NAME;
use skiff_api::meta;
use skiff_client::{Api, chain};
use tokio::task::JoinSet;
use tracing::warn;

use crate::kind::ObjectKey;
use crate::publish::PlannedWrite;

/// The maximum number of objects that are written concurrently. The other objects wait in the
/// queue.
const MAX_CONCURRENT_WRITES: usize = 8;
/// One iteration of the control loop prepares API requests for at most this many queued objects.
/// With this limit, new routes do not have to wait until thousands of status updates are prepared.
const MAX_OBJECTS_PER_BATCH: usize = 16;
/// The number of Event names that the writer remembers, so that it sends each Event only once. If
/// it has forgotten a name, the API server rejects the duplicate Event.
const REMEMBERED_EVENTS: usize = 10_000;

/// Writes statuses, Events, Services and EndpointSlices to the API server. It keeps a queue of the
/// objects that may need such writes.
pub(crate) struct ApiServerWriter {
    client: Client,
    pub(crate) queue: BTreeSet<ObjectKey>,
    /// The objects that are being written to the API server, or are waiting in a delay such as a
    /// back-off. No new write starts for them.
    busy: BTreeSet<ObjectKey>,
    /// The number of consecutive failures of each object, which determines its back-off.
    failures: HashMap<ObjectKey, u32>,
    /// The tasks that are sending writes to the API server, one for each object. Each task returns
    /// its object's key, and whether all writes succeeded.
    writes: JoinSet<(ObjectKey, bool)>,
    pauses: JoinSet<ObjectKey>,
    /// The names of the Events that were already sent.
    sent_events: BTreeSet<String>,
}

impl ApiServerWriter {
    pub(crate) fn new(client: Client) -> Self {
        Self {
            client,
            queue: BTreeSet::new(),
            busy: BTreeSet::new(),
            failures: HashMap::new(),
            writes: JoinSet::new(),
            pauses: JoinSet::new(),
            sent_events: BTreeSet::new(),
        }
    }

    /// Takes a batch of objects from `self.queue`. For each object, it calls `plan` to get the
    /// necessary writes, and starts a task that sends them to the API server.
    pub(crate) fn start_next_batch(&mut self, plan: &dyn Fn(&ObjectKey) -> Vec<PlannedWrite>) {
        for _ in 0..MAX_OBJECTS_PER_BATCH {
            let Some(key) = self.next_writable_key().cloned() else { return };
            self.queue.remove(&key);
            let mut writes = plan(&key);
            if self.sent_events.len() > REMEMBERED_EVENTS {
                self.sent_events.clear();
            }
            // Create each Kubernetes Event only once. If the last writes for this object failed,
            // the Event may not have reached the API server, so keep it in that case.
            writes.retain(|write| match write {
                PlannedWrite::Event(event) => {
                    self.sent_events.insert(meta::name(event).to_owned())
                        || self.failures.contains_key(&key)
                }
                _ => true,
            });
            if writes.is_empty() {
                self.failures.remove(&key);
            } else {
                self.busy.insert(key.clone());
                self.writes.spawn(send_object_writes(self.client.clone(), key, writes));
            }
        }
    }

    /// Queues an object after `pause`, and plans no writes for it until then. Does nothing if the
    /// object is already being written or postponed.
    pub(crate) fn postpone(&mut self, key: ObjectKey, pause: Duration) {
        if self.busy.insert(key.clone()) {
            self.pauses.spawn(async move {
                tokio::time::sleep(pause).await;
                key
            });
        }
    }

    /// Waits until `start_next_batch` may have work to do. This method is cancel-safe.
    pub(crate) async fn wait_for_work(&mut self) {
        if self.next_writable_key().is_some() {
            return tokio::task::yield_now().await;
        }
        tokio::select! {
            Some(Ok((key, succeeded))) = self.writes.join_next() => self.record_write_result(key, succeeded),
            Some(Ok(key)) = self.pauses.join_next() => {
                self.busy.remove(&key);
                self.queue.insert(key);
            }
            else => std::future::pending().await,
        }
    }

    /// Records the result of an object's writes. After a failure, schedules a retry with back-off.
    fn record_write_result(&mut self, key: ObjectKey, succeeded: bool) {
        self.busy.remove(&key);
        if succeeded {
            self.failures.remove(&key);
            return;
        }
        let failures = self.failures.entry(key.clone()).or_default();
        *failures = (*failures + 1).min(8);
        let pause = Duration::from_millis(50 << *failures);
        self.postpone(key, pause);
    }

    /// Returns the first queued object that is neither being written nor waiting in a delay.
    /// Returns `None` if the maximum number of concurrent writes is reached.
    fn next_writable_key(&self) -> Option<&ObjectKey> {
        self.queue
            .iter()
            .find(|key| !self.busy.contains(key))
            .filter(|_| self.writes.len() < MAX_CONCURRENT_WRITES)
    }
}

/// Sends `writes` to the API server in order. They all concern the object that `key` identifies.
/// Returns `key`, together with `false` if a write failed and must be retried.
async fn send_object_writes(
    client: Client,
    key: ObjectKey,
    writes: Vec<PlannedWrite>,
) -> (ObjectKey, bool) {
    let mut succeeded = true;
    for write in writes {
        match send_write(&client, &write).await {
            Ok(()) => {}
            // The object was changed or deleted in the meantime. The watch will report that change,
            // so no retry is needed.
            Err(kube::Error::Api(status))
                if matches!(status.code, 404 | 409)
                    && !matches!(write, PlannedWrite::Apply(..)) => {}
            Err(error) => {
                warn!(
                    object = %key,
                    error = chain(&error),
                    "a write to the API server failed, will try again"
                );
                succeeded = false;
            }
        }
    }
    (key, succeeded)
}

async fn send_write(client: &Client, write: &PlannedWrite) -> kube::Result<()> {
    let api = |key: &ObjectKey| key.kind.api_client(client, &key.namespace);
    let params = PatchParams::apply(NAME);
    match write {
        PlannedWrite::Apply(key, object) => {
            api(key).patch(&key.name, &params.force(), &Patch::Apply(object)).await.map(drop)
        }
        PlannedWrite::Delete(key) => api(key).delete(&key.name, &DeleteParams::default()).await,
        PlannedWrite::Status(key, patch) => {
            // The CRD may not serve the preferred version, so try the next version after a 404.
            for api in key.kind.api_clients_for_all_versions(client, &key.namespace) {
                match api.patch_status(&key.name, &params, &Patch::Merge(patch)).await {
                    Err(kube::Error::Api(status)) if status.code == 404 => {}
                    written => return written.map(drop),
                }
            }
            Ok(())
        }
        PlannedWrite::Event(event) => {
            let events = Api::<Value>::of_resource(
                client.clone(),
                "",
                "v1",
                "events",
                meta::namespace(event),
            );
            events.create(&PostParams::default(), event).await.map(drop)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use kube::client::Body;

    use super::*;
    use crate::kind::Kind;

    #[tokio::test(start_paused = true)]
    async fn a_postponed_object_is_planned_after_its_first_pause_and_delays_no_other() {
        let silent = |_| std::future::pending::<kube::Result<http::Response<Body>>>();
        let mut writer = ApiServerWriter::new(Client::new(tower::service_fn(silent), "default"));
        let [late, other] = ["late", "other"].map(|name| ObjectKey::new(Kind::Ingress, "a", name));
        let began = tokio::time::Instant::now();
        let planned = RefCell::new(Vec::new());
        writer.postpone(late.clone(), Duration::from_secs(1));
        writer.postpone(late.clone(), Duration::from_secs(5));
        writer.queue.extend([late.clone(), other.clone()]);
        while tokio::time::timeout(Duration::from_secs(60), writer.wait_for_work()).await.is_ok() {
            writer.start_next_batch(&|key| {
                planned.borrow_mut().push((key.clone(), began.elapsed().as_secs()));
                Vec::new()
            });
        }
        assert_eq!(planned.take(), [(other, 0), (late, 1)]);
    }
}
