//! Watches the objects of one kind as typed events.

use std::any::Any;
use std::fmt::Debug;
use std::task::Poll;

use futures::StreamExt;
use futures::future::ready;
use futures::stream::BoxStream;
use k8s_openapi::api::core::v1::Pod;
use kube::runtime::WatchStreamExt;
use kube::runtime::utils::Backoff;
use kube::runtime::watcher::{Config, DefaultBackoff, Error, Event, ListSemantic, Result, watcher};
use serde::de::DeserializeOwned;
use tracing::error;

use crate::Api;
use crate::object::Object;
use crate::pod::WatchedPod;
use crate::target::Target;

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
        let events: Box<dyn Any> = Box::new(pods(&api.target, config, Box::new(backoff)));
        return *events.downcast().expect("the kind is Pod");
    }
    all_typed(events(&api.target, config, Box::new(backoff)), read)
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
        event if is_not_served(&event) => no_objects(),
        event => futures::stream::iter([event]).boxed(),
    });
    events.boxed()
}

/// [`watch_optional`] for the first of a kind's `versions` that is served. A change of the
/// version is one more list, so the objects never seem to be gone.
pub fn watch_any_version<K>(
    versions: Vec<Api<K>>,
    config: Config,
    backoff: impl Backoff + Clone + 'static,
) -> BoxStream<'static, Result<Event<K>>>
where
    K: DeserializeOwned + Send + 'static,
{
    let round = move || {
        let config = config.clone();
        let backoff = backoff.clone();
        let served = futures::stream::iter(versions.clone()).flat_map(move |api| {
            let events = watch_with(api, config.clone(), backoff.clone());
            events.take_while(|event| ready(!is_not_served(event)))
        });
        // The kind is missing only if a whole round has listed nothing.
        let mut has_listed = false;
        served.map(Some).chain(futures::stream::iter([None])).flat_map(move |event| {
            has_listed |= matches!(event, Some(Ok(Event::InitDone)));
            match event {
                None if !has_listed => no_objects(),
                event => futures::stream::iter(event).boxed(),
            }
        })
    };
    futures::stream::repeat_with(round).flatten().boxed()
}

fn is_not_served<K>(event: &Result<Event<K>>) -> bool {
    let Err(
        Error::InitialListFailed(error)
        | Error::WatchStartFailed(error)
        | Error::WatchFailed(error),
    ) = event
    else {
        return false;
    };
    matches!(error, kube::Error::Api(status) if status.code == 404)
}

/// An empty list. Every new list resets the backoff, so a pause follows it.
fn no_objects<K: Send + 'static>() -> Events<K> {
    let pause = futures::stream::once(tokio::time::sleep(MISSING_PAUSE));
    let empty = futures::stream::iter([Ok(Event::Init), Ok(Event::InitDone)]);
    empty.chain(pause.filter_map(|()| ready(None))).boxed()
}

/// Runs a watch over untyped objects. Not generic, so it is compiled once.
fn events(target: &Target, config: Config, backoff: Box<dyn Backoff>) -> Events<Object> {
    watch_untyped(target.of_kube(), config, backoff)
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
    let first = watcher(api.clone(), config.clone()).boxed();
    // A later list from a master that lags would take the copy back in time.
    let config = config.list_semantic(ListSemantic::MostRecent);
    let begin = move || watcher(api.clone(), config.clone()).boxed();
    let events = futures::stream::unfold((first, begin), |(mut events, begin)| async {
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

fn pods(target: &Target, config: Config, backoff: Box<dyn Backoff>) -> Events<Pod> {
    let read = |pod| match pod {
        WatchedPod::Valid(pod) => Some(*pod),
        WatchedPod::Invalid(object) => {
            error!(name = ?object.name(), "an object is not a pod");
            None
        }
    };
    all_typed(watch_untyped(target.of_kube(), config, backoff), read)
}

/// Converts the events of a watch. `filter_map` would compile a future for each kind.
fn all_typed<T: 'static, K: 'static>(mut events: Events<T>, read: fn(T) -> Option<K>) -> Events<K> {
    Box::pin(futures::stream::poll_fn(move |context| {
        while let Some(event) = std::task::ready!(events.poll_next_unpin(context)?) {
            if let Some(event) = typed(event, read) {
                return Poll::Ready(Some(Ok(event)));
            }
        }
        Poll::Ready(None)
    }))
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
    skiff_codec::decode(object.value()).map_err(|error| log_invalid(&object, &error)).ok()
}

fn log_invalid(object: &Object, error: &serde_json::Error) {
    error!(name = ?object.name(), %error, "an object is not of its type");
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use serde_json::{Value, json};

    use super::*;
    use crate::Delays;

    #[tokio::test(start_paused = true)]
    async fn objects_stay_when_another_version_is_served() {
        // The definition changes from `old` to `new` between the first list and its watch.
        static IS_REPLACED: AtomicBool = AtomicBool::new(false);
        let service = tower::service_fn(|request: http::Request<kube::client::Body>| {
            let is_served = match request.uri().path().contains("/old/") {
                true => !IS_REPLACED.swap(true, Ordering::Relaxed),
                false => IS_REPLACED.load(Ordering::Relaxed),
            };
            let metadata = json!({"name": "a", "resourceVersion": "1"});
            let (code, body) = match is_served {
                true => (200, json!({"metadata": metadata, "items": [{"metadata": metadata}]})),
                false => (404, json!({"status": "Failure", "code": 404})),
            };
            ready(http::Response::builder().status(code).body(body.to_string()))
        });
        let client = kube::Client::new(service, "default");
        let apis = ["new", "old"]
            .map(|version| Api::of_resource(client.clone(), "g", version, "routes", ""));
        let mut events =
            watch_any_version::<Value>(apis.into(), Config::default(), Delays::ONE_SECOND);
        let mut seen = Vec::new();
        while seen.len() < 4 {
            match events.next().await.unwrap().unwrap() {
                Event::InitApply(_) => seen.push("object"),
                Event::InitDone => seen.push("end"),
                _ => {}
            }
        }
        assert_eq!(seen, ["object", "end", "object", "end"]);
    }
}
