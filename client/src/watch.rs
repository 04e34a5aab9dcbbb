//! Watches the objects of one kind as typed events.

use futures::future::ready;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use kube::runtime::WatchStreamExt;
use kube::runtime::utils::Backoff;
use kube::runtime::watcher::{Config, DefaultBackoff, Error, Event, Result, watcher};
use serde::de::DeserializeOwned;
use tracing::error;

use crate::Api;
use crate::object::Object;

/// Time between attempts to watch a kind that is not served.
const MISSING_PAUSE: std::time::Duration = std::time::Duration::from_secs(10);

type Untyped = kube::Api<Object>;

/// Lists the objects and watches them forever. A watch that fails yields its
/// error and restarts after a delay.
///
/// The API server has validated every object, so one that does not deserialize is
/// a bug of ours: it is logged and skipped.
pub fn watch<K>(api: Api<K>, config: Config) -> BoxStream<'static, Result<Event<K>>>
where
    K: DeserializeOwned + Send + 'static,
{
    watch_with(api, config, DefaultBackoff::default())
}

/// [`watch()`] with a custom backoff.
pub fn watch_with<K>(
    api: Api<K>,
    config: Config,
    backoff: impl Backoff + 'static,
) -> BoxStream<'static, Result<Event<K>>>
where
    K: DeserializeOwned + Send + 'static,
{
    events(api.of_kube(), config, Box::new(backoff))
        .try_filter_map(|event| ready(Ok(typed(event))))
        .boxed()
}

/// [`watch_with`] for a custom kind: while its definition is missing, it has no objects.
pub fn watch_optional<K>(
    api: Api<K>,
    config: Config,
    backoff: impl Backoff + 'static,
) -> BoxStream<'static, Result<Event<K>>>
where
    K: DeserializeOwned + Send + 'static,
{
    let events = watch_with(api, config, backoff).flat_map(|event| match event {
        Err(
            Error::InitialListFailed(kube::Error::Api(status))
            | Error::WatchStartFailed(kube::Error::Api(status))
            | Error::WatchFailed(kube::Error::Api(status)),
        ) if status.code == 404 => {
            // Every new list resets the backoff, so the pause is made here.
            let pause = futures::stream::once(tokio::time::sleep(MISSING_PAUSE));
            let empty = futures::stream::iter([Ok(Event::Init), Ok(Event::InitDone)]);
            empty.chain(pause.filter_map(|()| ready(None))).boxed()
        }
        event => futures::stream::iter([event]).boxed(),
    });
    events.boxed()
}

/// Runs a watch over untyped objects. Not generic, so it is compiled once.
fn events(
    api: Untyped,
    config: Config,
    backoff: Box<dyn Backoff>,
) -> BoxStream<'static, Result<Event<Object>>> {
    watcher(api, config).backoff(backoff).boxed()
}

/// Converts the object of an event to its type; `None` if it does not
/// deserialize.
fn typed<K: DeserializeOwned>(event: Event<Object>) -> Option<Event<K>> {
    Some(match event {
        Event::Apply(object) => Event::Apply(read(object)?),
        Event::Delete(object) => Event::Delete(read(object)?),
        Event::InitApply(object) => Event::InitApply(read(object)?),
        Event::Init => Event::Init,
        Event::InitDone => Event::InitDone,
    })
}

fn read<K: DeserializeOwned>(object: Object) -> Option<K> {
    let name = object.name();
    let read = K::deserialize(object.into_value());
    read.inspect_err(|error| error!(?name, %error, "an object is not of its type")).ok()
}
