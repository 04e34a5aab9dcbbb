//! List and watch: turns the events of a watch into changes to a copy of the objects.
//!
//! Every component keeps its own projection of the objects that it watches: a [`Cache`], or
//! a structure with more indexes. The reflector owns the rest: the progress of lists,
//! errors, and pauses.
//!
//! A watch that cannot be continued lists again. Only the end of a complete list removes
//! the objects that are gone, so a copy is never half empty. A [`Cache`] shows a list when it
//! is complete; a large copy is updated in place and needs only the keys of the list.
//!
//! [`Cache`]: crate::Cache

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::{self, BoxStream};
use kube::Resource;
use kube::runtime::utils::Backoff;
use kube::runtime::watcher::{Config, Error, Event, Result};
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep_until};
use tracing::debug;

use crate::{Api, chain, watch};

/// A change to a copy of the watched objects.
#[derive(Debug)]
pub enum Change<K, Id = ()> {
    /// A list follows. After a restore of the store it may have older revisions.
    Listing,
    /// The object was created, changed or listed.
    Put(K),
    /// The object was deleted.
    Delete(K),
    /// The list is complete and had these keys. All other objects were deleted.
    Listed(BTreeSet<Id>),
}

/// Follows the objects of one kind forever. `Id` is the type of their keys.
pub struct Reflector<K, Id = ()> {
    kind: String,
    events: BoxStream<'static, Result<Event<K>>>,
    key: Box<dyn Fn(&K) -> Id + Send + Sync>,
    /// The keys that the running list has shown so far.
    listing: Option<BTreeSet<Id>>,
    is_synced: bool,
    list_error: Option<kube::Error>,
    log: fn(&str, String),
    /// Listed objects that wait for the end of their list; see [`Self::whole_lists`].
    held: Option<VecDeque<K>>,
    is_releasing: bool,
    list_delays: Option<Delays>,
    paused_until: Option<Instant>,
}

impl<K: Resource<DynamicType = ()> + DeserializeOwned + Send + 'static> Reflector<K> {
    /// Follows the objects that `config` selects, with `kube`'s back-off after errors.
    pub fn new(api: Api<K>, config: Config) -> Self {
        Self::over(&K::plural(&()), watch(api, config))
    }
}

impl<K> Reflector<K> {
    /// Follows the events of any watch. `kind` names it in the log.
    pub fn over(kind: &str, events: BoxStream<'static, Result<Event<K>>>) -> Self {
        Reflector::keyed_over(kind, events, |_| ())
    }

    /// Collects the keys of each list for [`Change::Listed`].
    pub fn keyed<Id: Ord>(
        self,
        key: impl Fn(&K) -> Id + Send + Sync + 'static,
    ) -> Reflector<K, Id> {
        let Self { kind, events, log, held, list_delays, .. } = self;
        Reflector { log, held, list_delays, ..Reflector::keyed_over(&kind, events, key) }
    }
}

impl<K, Id: Ord> Reflector<K, Id> {
    fn keyed_over(
        kind: &str,
        events: BoxStream<'static, Result<Event<K>>>,
        key: impl Fn(&K) -> Id + Send + Sync + 'static,
    ) -> Self {
        Self {
            kind: kind.to_owned(),
            events,
            key: Box::new(key),
            listing: None,
            is_synced: false,
            list_error: None,
            log: |kind, error| debug!(kind, error, "watch interrupted, will resume"),
            held: None,
            is_releasing: false,
            list_delays: None,
            paused_until: None,
        }
    }

    /// Gives the kind and each error to `log`; see [`warnings!`](crate::warnings).
    pub fn logging(self, log: fn(&str, String)) -> Self {
        Self { log, ..self }
    }

    /// Holds listed objects back until their list is complete, for a copy that others read
    /// meanwhile and that must not mix two revisions for long.
    pub fn whole_lists(self) -> Self {
        Self { held: Some(VecDeque::new()), ..self }
    }

    /// Pauses after each failed list. The watch's own back-off does not grow then, because
    /// every attempt to list resets it.
    pub fn list_delays(self, delays: Delays) -> Self {
        Self { list_delays: Some(delays), ..self }
    }

    /// Whether a list was ever complete. Before that, the absence of an object means nothing.
    pub fn is_synced(&self) -> bool {
        self.is_synced
    }

    /// Whether a list has begun and is not yet complete.
    pub fn is_listing(&self) -> bool {
        self.listing.is_some()
    }

    /// The error of the last failed list, until a list succeeds.
    pub fn list_error(&self) -> Option<&kube::Error> {
        self.list_error.as_ref()
    }

    /// Waits for the next change. Cancel-safe.
    pub async fn next(&mut self) -> Change<K, Id> {
        loop {
            if self.is_releasing {
                let held = self.held.as_mut().and_then(VecDeque::pop_front);
                return match held {
                    Some(object) => self.put_listed(object),
                    None => self.end_list(),
                };
            }
            if let Some(until) = self.paused_until {
                sleep_until(until).await;
                self.paused_until = None;
            }
            match self.events.next().await {
                Some(Ok(Event::Init)) => return self.begin_list(),
                Some(Ok(Event::InitApply(object))) => match &mut self.held {
                    Some(held) => held.push_back(object),
                    None => return self.put_listed(object),
                },
                Some(Ok(Event::InitDone)) => self.is_releasing = true,
                Some(Ok(Event::Apply(object))) => return Change::Put(object),
                Some(Ok(Event::Delete(object))) => return Change::Delete(object),
                Some(Err(error)) => {
                    (self.log)(&self.kind, chain(&error));
                    if let Error::InitialListFailed(error) = error {
                        let delay = self.list_delays.as_mut().and_then(Delays::next);
                        self.paused_until = delay.map(|delay| Instant::now() + delay);
                        self.list_error = Some(error);
                        return self.begin_list();
                    }
                }
                // Only the scripted watches of tests end.
                None => return std::future::pending().await,
            }
        }
    }

    /// The changes as a stream, to merge those of several kinds.
    pub fn into_stream(self) -> BoxStream<'static, Change<K, Id>>
    where
        K: Send + 'static,
        Id: Send + 'static,
    {
        stream::unfold(self, |mut this| async { Some((this.next().await, this)) }).boxed()
    }

    fn begin_list(&mut self) -> Change<K, Id> {
        self.listing = Some(BTreeSet::new());
        self.held.iter_mut().for_each(VecDeque::clear);
        Change::Listing
    }

    fn put_listed(&mut self, object: K) -> Change<K, Id> {
        self.listing.get_or_insert_default().insert((self.key)(&object));
        Change::Put(object)
    }

    fn end_list(&mut self) -> Change<K, Id> {
        (self.is_synced, self.is_releasing, self.list_error) = (true, false, None);
        self.held.iter_mut().for_each(VecDeque::shrink_to_fit);
        self.list_delays.iter_mut().for_each(Delays::reset);
        Change::Listed(self.listing.take().unwrap_or_default())
    }
}

/// Logs a watch's errors as warnings of the calling module, so that its log filter applies.
/// One watch of a component is enough to show an outage.
#[macro_export]
macro_rules! warnings {
    () => {
        |kind, error| tracing::warn!(kind, error, "watch interrupted, will resume")
    };
}

/// Delays between attempts to watch, which double up to a limit.
#[derive(Debug, Clone, Copy)]
pub struct Delays {
    first: Duration,
    longest: Duration,
    next: Duration,
}

impl Delays {
    /// Always one second, for watches whose delay costs requests or holds up pods.
    pub const ONE_SECOND: Self = Self::new(Duration::from_secs(1), Duration::from_secs(1));

    /// Delays from `first` to `longest`.
    pub const fn new(first: Duration, longest: Duration) -> Self {
        Self { first, longest, next: first }
    }
}

impl Iterator for Delays {
    type Item = Duration;

    fn next(&mut self) -> Option<Duration> {
        let doubled = (self.next * 2).min(self.longest);
        Some(std::mem::replace(&mut self.next, doubled))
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

    /// A list that fails after `a`, and a complete one of `b`.
    fn interrupted() -> Reflector<char, char> {
        let refusal = kube::Error::Api(Box::new(Status::failure("no", "Forbidden")));
        let failed =
            [Ok(Event::Init), Ok(Event::InitApply('a')), Err(Error::InitialListFailed(refusal))];
        let complete = [Event::Init, Event::InitApply('b'), Event::InitDone].map(Ok);
        let events = stream::iter(failed.into_iter().chain(complete));
        Reflector::over("letters", events.boxed()).keyed(|letter| *letter)
    }

    async fn until_synced(mut reflector: Reflector<char, char>) -> String {
        let mut changes = Vec::new();
        while !reflector.is_synced() {
            changes.push(reflector.next().await);
        }
        format!("{changes:?}")
    }

    #[tokio::test]
    async fn only_a_complete_list_deletes() {
        let changes = until_synced(interrupted()).await;
        assert_eq!(changes, "[Listing, Put('a'), Listing, Listing, Put('b'), Listed({'b'})]");
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_list_is_held_back_and_followed_by_a_pause() {
        let began = Instant::now();
        let changes =
            until_synced(interrupted().whole_lists().list_delays(Delays::ONE_SECOND)).await;
        assert_eq!(changes, "[Listing, Listing, Listing, Put('b'), Listed({'b'})]");
        assert_eq!(began.elapsed(), Duration::from_secs(1));
    }
}
