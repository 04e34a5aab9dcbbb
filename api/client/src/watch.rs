//! Watches the objects of one kind as typed events.

use std::any::Any;
use std::fmt::Debug;

use futures::future::ready;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use k8s_openapi::api::core::v1::Pod;
use kube::runtime::WatchStreamExt;
use kube::runtime::utils::Backoff;
use kube::runtime::watcher::{Config, DefaultBackoff, Error, Event, Result, watcher};
use serde::de::DeserializeOwned;
use tracing::error;

use crate::Api;
use crate::object::Object;
use crate::pod::WatchedPod;

/// Time between attempts to watch a kind that is not served.
const MISSING_PAUSE: std::time::Duration = std::time::Duration::from_secs(10);

type Events<K> = BoxStream<'static, Result<Event<K>>>;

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
    // Callers such as the controllers' caches are generic, so the choice is made here.
    if (&api as &dyn Any).is::<Api<Pod>>() {
        let events: Box<dyn Any> = Box::new(pods(api.of_kube(), config, Box::new(backoff)));
        return *events.downcast().expect("the kind is Pod");
    }
    events(api.of_kube(), config, Box::new(backoff))
        .try_filter_map(|event| ready(Ok(typed(event, read))))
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
fn events(api: kube::Api<Object>, config: Config, backoff: Box<dyn Backoff>) -> Events<Object> {
    watch_untyped(api, config, backoff)
}

/// [`watch_with`] for an API of `kube`, such as one of a kind that is known only at run time.
///
/// `kube` lists again only after an event with the code 410, and otherwise asks for the same
/// revision forever. This watch lists again whenever the server cannot continue it.
pub fn watch_untyped<K>(
    api: kube::Api<K>,
    config: Config,
    backoff: Box<dyn Backoff>,
) -> BoxStream<'static, Result<Event<K>>>
where
    K: kube::Resource + Clone + Debug + DeserializeOwned + Send + 'static,
{
    let begin = move || watcher(api.clone(), config.clone()).boxed();
    let events = futures::stream::unfold((begin(), begin), |(mut events, begin)| async {
        let event = events.next().await?;
        if event.as_ref().is_err_and(needs_list) {
            events = begin();
        }
        Some((event, (events, begin)))
    });
    events.backoff(backoff).boxed()
}

/// Whether the revision of a failed watch is of no further use: the kind is gone, the
/// revision is too old, the next event cannot be converted, or the store was restored to
/// an earlier revision.
fn needs_list(error: &Error) -> bool {
    let (Error::WatchError(status)
    | Error::WatchStartFailed(kube::Error::Api(status))
    | Error::WatchFailed(kube::Error::Api(status))) = error
    else {
        return false;
    };
    let mut causes = status.details.iter().flat_map(|details| &details.causes);
    matches!(status.code, 404 | 410 | 500)
        || causes.any(|cause| cause.reason == "ResourceVersionTooLarge")
}

fn pods(api: kube::Api<WatchedPod>, config: Config, backoff: Box<dyn Backoff>) -> Events<Pod> {
    let read = |pod| match pod {
        WatchedPod::Valid(pod) => Some(*pod),
        WatchedPod::Invalid(object) => {
            error!(name = ?object.name(), "an object is not a pod");
            None
        }
    };
    let events = watch_untyped(api, config, backoff);
    events.try_filter_map(move |event| ready(Ok(typed(event, read)))).boxed()
}

/// Converts the object of an event to its type; `None` if it does not
/// deserialize.
fn typed<T, K>(event: Event<T>, read: impl Fn(T) -> Option<K>) -> Option<Event<K>> {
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
    let read = skiff_codec::decode(&object.into_value());
    read.inspect_err(|error| error!(?name, %error, "an object is not of its type")).ok()
}
