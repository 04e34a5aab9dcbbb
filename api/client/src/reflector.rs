//! The reflector, which keeps a local copy of some objects up to date.
//!
//! A component needs the current state of many objects, but it cannot request all of them again and
//! again. Instead it *lists* the objects once, and then *watches* them to receive each later
//! change. If the watch cannot be continued, the objects have to be listed again. Each of these
//! requests can fail.
//!
//! The reflector handles the progress of lists, the errors and the pauses between attempts. The
//! component only calls [`Reflector::next`] in a loop, and applies each [`Change`] to its copy. The
//! copy can be a [`Cache`], or a structure with more indexes.
//!
//! An object may be deleted while no watch is running. No event then reports the deletion. The
//! component removes such an object only at the end of a complete list, so its copy is never half
//! empty. A [`Cache`] collects the whole list and then replaces its content. A large copy is
//! updated in place instead. It needs only the keys of the list to find the deleted objects.
//!
//! [`Cache`]: crate::Cache

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::{self, BoxStream};
use kube::Resource;
use kube::runtime::utils::Backoff;
use kube::runtime::watcher::{Config, DefaultBackoff, Error, Event, Result};
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep_until};
use tracing::debug;

use crate::{Api, chain, watch};

/// A change that the caller must apply to its local copy of the watched objects.
#[derive(Debug)]
pub enum Change<K, Id = ()> {
    /// A list of all objects begins. If the store was restored from a backup, the listed objects
    /// may have older revisions than the objects in the local copy.
    Listing,
    /// The object was created or changed, or it is part of the current list.
    Put(K),
    /// The object was deleted.
    Delete(K),
    /// The list is complete, and contained the objects with these keys. Any other object in the
    /// local copy has been deleted from the cluster.
    Listed(BTreeSet<Id>),
}

/// Lists and watches the objects of one kind forever, and reports each [`Change`].
///
/// `K` is the type of the objects, and `Id` is the type of their keys.
pub struct Reflector<K, Id = ()> {
    /// The name of the watched kind, for log lines.
    kind: String,
    /// The events of the underlying watch.
    events: BoxStream<'static, Result<Event<K>>>,
    /// The function that computes the key of an object.
    key_of: Box<dyn Fn(&K) -> Id + Send + Sync>,
    /// The function that logs an error of the watch. It receives the kind and the error's text.
    log_error: fn(&str, String),
    progress: ListProgress<Id>,
    buffer: ListBuffer<K>,
    retry: ListRetry,
}

/// The state of a reflector's current list, and the results of its earlier lists.
struct ListProgress<Id> {
    /// The keys that the current list has delivered so far. `None` if no list is in progress.
    listed_keys: Option<BTreeSet<Id>>,
    /// Whether at least one list has been completed.
    is_synced: bool,
}

/// A buffer that delays listed objects until their list is complete.
struct ListBuffer<K> {
    /// The objects that have arrived from a list request, but were not passed to the caller yet.
    /// `None` unless [`Reflector::whole_lists`] has turned buffering on.
    objects: Option<VecDeque<K>>,
    /// Whether the reflector is passing the buffered objects to its caller. This starts when all
    /// objects of a list request have arrived from the API server.
    is_draining: bool,
}

/// The back-off between a failed list and the next attempt.
struct ListRetry {
    /// How long to wait after each failed list request before trying again. `None` unless
    /// [`Reflector::list_delays`] was called.
    delays: Option<Delays>,
    /// The time at which the current pause ends. `None` if the reflector is not pausing.
    paused_until: Option<Instant>,
}

impl<K: Resource<DynamicType = ()> + DeserializeOwned + Send + 'static> Reflector<K> {
    /// Creates a reflector for the objects that `config` selects. After an error, the watch waits
    /// with `kube`'s default back-off.
    pub fn new(api: Api<K>, config: Config) -> Self {
        Self::over(&K::plural(&()), watch(api, config, DefaultBackoff::default()))
    }
}

impl<K> Reflector<K> {
    /// Creates a reflector that reads the events of an existing watch. `kind` is the name of the
    /// watched kind in log lines.
    pub fn over(kind: &str, events: BoxStream<'static, Result<Event<K>>>) -> Self {
        Reflector::with_key_function(kind, events, |_| ())
    }

    /// Returns a reflector that identifies each object by a key, such as its name. The function
    /// `key` computes this key. After all objects were listed, [`Change::Listed`] contains their
    /// keys.
    pub fn keyed<Id: Ord>(
        self,
        key: impl Fn(&K) -> Id + Send + Sync + 'static,
    ) -> Reflector<K, Id> {
        // The new key function changes the type parameter `Id`, so a new reflector is needed. Copy
        // the old reflector's settings for logging, buffering and retries into it.
        let mut reflector: Reflector<K, Id> =
            Reflector::with_key_function(&self.kind, self.events, key);
        reflector.log_error = self.log_error;
        reflector.buffer.objects = self.buffer.objects;
        reflector.retry.delays = self.retry.delays;
        reflector
    }
}

impl<K, Id: Ord> Reflector<K, Id> {
    /// Creates a reflector with the default settings, whose keys come from `key_of`.
    fn with_key_function(
        kind: &str,
        events: BoxStream<'static, Result<Event<K>>>,
        key_of: impl Fn(&K) -> Id + Send + Sync + 'static,
    ) -> Self {
        Self {
            kind: kind.to_owned(),
            events,
            key_of: Box::new(key_of),
            log_error: |kind, error| debug!(kind, error, "watch interrupted, will resume"),
            progress: ListProgress { listed_keys: None, is_synced: false },
            buffer: ListBuffer { objects: None, is_draining: false },
            retry: ListRetry { delays: None, paused_until: None },
        }
    }

    /// Sets the function that logs the errors of the watch. `log` receives the kind and the
    /// error's text. [`warnings!`](crate::warnings) creates such a function.
    pub fn logging(mut self, log: fn(&str, String)) -> Self {
        self.log_error = log;
        self
    }

    /// Makes the reflector buffer listed objects until their list is complete.
    ///
    /// Use this if other tasks read the local copy during a list, and the copy must not contain
    /// a mix of two revisions for long.
    pub fn whole_lists(mut self) -> Self {
        self.buffer.objects = Some(VecDeque::new());
        self
    }

    /// Makes the reflector wait before it retries a failed list request. `delays` says how long it
    /// waits after each failure.
    ///
    /// The underlying watch has its own back-off, but that is not enough. Every new list request
    /// resets that back-off, so it does not grow while list requests fail.
    pub fn list_delays(mut self, delays: Delays) -> Self {
        self.retry.delays = Some(delays);
        self
    }

    /// Returns whether at least one list has been completed. Until then, an object that is
    /// missing from the local copy may still exist in the cluster.
    pub fn is_synced(&self) -> bool {
        self.progress.is_synced
    }

    /// Returns whether the reflector is listing all objects from the API server. This stays true
    /// until it has passed all of them to its caller.
    pub fn is_listing(&self) -> bool {
        self.progress.listed_keys.is_some()
    }

    /// Waits for the next change. This method is cancel-safe: no change is lost if the future is
    /// dropped.
    pub async fn next(&mut self) -> Change<K, Id> {
        loop {
            // If all objects of a list request have arrived, return the buffered ones before
            // reading any newer event from the watch.
            if self.buffer.is_draining {
                return self.next_from_buffer();
            }

            // After a failed list, pause before the watch tries again.
            if let Some(pause_end) = self.retry.paused_until {
                sleep_until(pause_end).await;
                self.retry.paused_until = None;
            }

            // Read one event. Some events cause no change, and then the loop reads another event.
            let change = match self.events.next().await {
                Some(Ok(event)) => self.handle_event(event),
                Some(Err(error)) => self.handle_error(error),
                // A real watch never ends, but the fixed event streams in tests do.
                None => return std::future::pending().await,
            };
            if let Some(change) = change {
                return change;
            }
        }
    }

    /// Turns the reflector into a stream of changes, which can be merged with the streams of other
    /// kinds.
    pub fn into_stream(self) -> BoxStream<'static, Change<K, Id>>
    where
        K: Send + 'static,
        Id: Send + 'static,
    {
        let changes = stream::unfold(self, |mut reflector| async move {
            let change = reflector.next().await;
            Some((change, reflector))
        });
        changes.boxed()
    }

    /// Converts an event of the watch into a change. Returns `None` if there is no change to
    /// report yet.
    fn handle_event(&mut self, event: Event<K>) -> Option<Change<K, Id>> {
        match event {
            // A list arrives as `Init`, then one `InitApply` for each object, then `InitDone`.
            Event::Init => Some(self.begin_list()),
            Event::InitApply(object) => {
                if let Some(buffered_objects) = &mut self.buffer.objects {
                    buffered_objects.push_back(object);
                    return None;
                }
                Some(self.report_listed_object(object))
            }
            Event::InitDone => {
                self.buffer.is_draining = true;
                None
            }

            // After the list, each event describes a change of one object.
            Event::Apply(object) => Some(Change::Put(object)),
            Event::Delete(object) => Some(Change::Delete(object)),
        }
    }

    /// Logs an error of the watch. If a list has failed, returns the change that starts the list
    /// again. The watch recovers from all other errors by itself.
    fn handle_error(&mut self, error: Error) -> Option<Change<K, Id>> {
        (self.log_error)(&self.kind, chain(&error));
        if !matches!(error, Error::InitialListFailed(_)) {
            return None;
        }

        let delay = self.retry.delays.as_mut().and_then(Delays::next);
        self.retry.paused_until = delay.map(|delay| Instant::now() + delay);
        Some(self.begin_list())
    }

    /// Reports the next buffered object of a complete list, or the end of the list if no object is
    /// left.
    fn next_from_buffer(&mut self) -> Change<K, Id> {
        let next_object = self.buffer.objects.as_mut().and_then(VecDeque::pop_front);
        match next_object {
            Some(object) => self.report_listed_object(object),
            None => self.end_list(),
        }
    }

    /// Starts a new list, and discards the keys and objects of any unfinished list.
    fn begin_list(&mut self) -> Change<K, Id> {
        self.progress.listed_keys = Some(BTreeSet::new());
        if let Some(buffered_objects) = &mut self.buffer.objects {
            buffered_objects.clear();
        }
        Change::Listing
    }

    /// Handles one object from a list request. Remembers the object's key, and returns
    /// `Change::Put`, which tells the caller to store the object in its cache.
    fn report_listed_object(&mut self, object: K) -> Change<K, Id> {
        let listed_keys = self.progress.listed_keys.get_or_insert_default();
        let key = (self.key_of)(&object);
        listed_keys.insert(key);
        Change::Put(object)
    }

    /// Records that all objects were listed successfully. Returns `Change::Listed` with the keys of
    /// these objects. The caller can then remove all other objects from its cache.
    fn end_list(&mut self) -> Change<K, Id> {
        self.progress.is_synced = true;

        // The buffer is not needed until the next list, so free its memory.
        self.buffer.is_draining = false;
        if let Some(buffered_objects) = &mut self.buffer.objects {
            buffered_objects.shrink_to_fit();
        }

        // If a later list fails, the back-off starts with the shortest delay again.
        if let Some(delays) = &mut self.retry.delays {
            delays.reset();
        }

        let listed_keys = self.progress.listed_keys.take().unwrap_or_default();
        Change::Listed(listed_keys)
    }
}

/// Creates a function for [`Reflector::logging`] that logs the errors of a watch as warnings.
///
/// This is a macro so that the warnings belong to the calling module, and that module's log filter
/// applies. One watch that logs warnings is enough to make an outage visible in a component.
#[macro_export]
macro_rules! warnings {
    () => {
        |kind, error| tracing::warn!(kind, error, "watch interrupted, will resume")
    };
}

/// An exponential back-off for a watch. The delay doubles after each failed attempt, up to a limit.
#[derive(Debug, Clone, Copy)]
pub struct Delays {
    /// The delay after the first failure.
    first: Duration,
    /// The longest delay between two attempts. The delay stops doubling when it reaches this value.
    longest: Duration,
    /// The delay that the next failure will cause.
    next: Duration,
}

impl Delays {
    /// A constant delay of one second. Use it for watches where a longer delay would make requests
    /// fail or keep pods waiting.
    pub const ONE_SECOND: Self = Self::new(Duration::from_secs(1), Duration::from_secs(1));

    /// Creates a back-off that starts at `first` and doubles until it reaches `longest`.
    pub const fn new(first: Duration, longest: Duration) -> Self {
        Self { first, longest, next: first }
    }
}

impl Iterator for Delays {
    type Item = Duration;

    fn next(&mut self) -> Option<Duration> {
        let delay = self.next;
        self.next = (delay * 2).min(self.longest);
        Some(delay)
    }
}

impl Backoff for Delays {
    fn reset(&mut self) {
        self.next = self.first;
    }
}

#[cfg(test)]
mod tests {
    use kube::core::Status;

    use super::*;

    /// Returns a reflector whose first list fails after the object `a`. Its second list succeeds
    /// and contains only the object `b`.
    fn reflector_with_failed_list() -> Reflector<char, char> {
        let refusal = kube::Error::Api(Box::new(Status::failure("no", "Forbidden")));
        let failed =
            [Ok(Event::Init), Ok(Event::InitApply('a')), Err(Error::InitialListFailed(refusal))];
        let complete = [Event::Init, Event::InitApply('b'), Event::InitDone].map(Ok);
        let events = stream::iter(failed.into_iter().chain(complete));
        Reflector::over("letters", events.boxed()).keyed(|letter| *letter)
    }

    async fn changes_until_synced(mut reflector: Reflector<char, char>) -> String {
        let mut changes = Vec::new();
        while !reflector.is_synced() {
            changes.push(reflector.next().await);
        }
        format!("{changes:?}")
    }

    #[tokio::test]
    async fn only_a_complete_list_deletes() {
        let changes = changes_until_synced(reflector_with_failed_list()).await;
        assert_eq!(changes, "[Listing, Put('a'), Listing, Listing, Put('b'), Listed({'b'})]");
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_list_is_held_back_and_followed_by_a_pause() {
        let began = Instant::now();
        let changes = changes_until_synced(
            reflector_with_failed_list().whole_lists().list_delays(Delays::ONE_SECOND),
        )
        .await;
        assert_eq!(changes, "[Listing, Listing, Listing, Put('b'), Listed({'b'})]");
        assert_eq!(began.elapsed(), Duration::from_secs(1));
    }
}
