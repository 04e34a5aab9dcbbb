//! Watches: endless streams of events about the objects of one kind.
//!
//! A component that polls the API server either learns of changes late or sends many useless
//! requests. A watch avoids both problems. It lists the objects once, and then keeps a request
//! open. The server sends each change on that request.
//!
//! `kube`'s `watcher` sends these requests. This file adds three things:
//!
//! - The watch lists the objects again whenever the server cannot continue it, for example after
//!   the store was restored from a backup.
//! - The watch runs on untyped objects, so that its code is compiled only once. A last step
//!   converts each object to its Rust type.
//! - The watch of a custom resource can treat a missing CRD as an empty list, and can switch to
//!   another API version.

use std::any::Any;
use std::fmt::Debug;
use std::task::Poll;

use futures::future::ready;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use k8s_openapi::api::core::v1::Pod;
use kube::runtime::WatchStreamExt;
use kube::runtime::utils::Backoff;
use kube::runtime::watcher::{Config, Error, Event, ListSemantic, Result, watcher};
use serde::de::DeserializeOwned;
use tracing::error;

use crate::Api;
use crate::object::UntypedObject;
use crate::pod::WatchedPod;
use crate::target::UntypedResourceClient;

/// The pause between two attempts to watch a kind that the API server does not serve.
const NOT_SERVED_PAUSE: std::time::Duration = std::time::Duration::from_secs(10);

/// The stream of events and errors that a watch produces.
type EventStream<K> = BoxStream<'static, Result<Event<K>>>;

/// Lists the objects and then watches them forever. If the watch fails, the stream yields the
/// error, and the watch restarts after the delay that `backoff` determines.
///
/// An object that cannot be deserialized is logged and skipped. The API server has validated every
/// object, so such a failure is a bug in Skiff.
pub fn watch<K>(
    api: Api<K>,
    config: Config,
    backoff: impl Backoff + 'static,
) -> BoxStream<'static, Result<Event<K>>>
where
    K: DeserializeOwned + Send + 'static,
{
    // Pods have a faster parser. Callers such as the controllers' caches are generic and cannot
    // choose that parser. So this function checks at run time whether `K` is `Pod`.
    let is_pod_api = (&api as &dyn Any).is::<Api<Pod>>();
    if is_pod_api {
        let pod_events = watch_pods(&api.target, config, Box::new(backoff));
        // The compiler does not know that `K` is `Pod` here, so convert the stream through `Any`.
        let any_events: Box<dyn Any> = Box::new(pod_events);
        return *any_events.downcast().expect("the kind is Pod");
    }

    let untyped_events = watch_json_objects(&api.target, config, Box::new(backoff));
    filter_map_event_objects(untyped_events, decode_object)
}

/// Works like [`watch()`], for a custom resource. Watches the first of the kind's `versions` that
/// the API server serves. While the CRD is missing, the watch reports an empty list instead of an
/// error.
///
/// When the watch switches to another version, the caller only sees a new list. The objects never
/// appear to be deleted in between.
pub fn watch_any_version<K>(
    versions: Vec<Api<K>>,
    config: Config,
    backoff: impl Backoff + Clone + 'static,
) -> BoxStream<'static, Result<Event<K>>>
where
    K: DeserializeOwned + Send + 'static,
{
    // Try to watch each API version of the kind in turn. After the last version, start again with
    // the first.
    let start_round =
        move || watch_api_versions_in_turn(versions.clone(), config.clone(), backoff.clone());
    futures::stream::repeat_with(start_round).flatten().boxed()
}

/// Watches a kind through each of its API `versions` in turn, for [`watch_any_version`]. When the
/// API server responds with 404 for a version, the watch moves on to the next one. The stream ends
/// after the 404 for the last version.
fn watch_api_versions_in_turn<K>(
    versions: Vec<Api<K>>,
    config: Config,
    backoff: impl Backoff + Clone + 'static,
) -> impl Stream<Item = Result<Event<K>>>
where
    K: DeserializeOwned + Send + 'static,
{
    // Watch the objects through one API version, such as `v1`, until the API server responds
    // with 404. Then go on to the next API version.
    let served_events = futures::stream::iter(versions).flat_map(move |api| {
        let events = watch(api, config.clone(), backoff.clone());
        events.take_while(|event| ready(!is_not_served(event)))
    });

    // Wrap each event in `Some`, and add a final `None`, which signals that all API versions have
    // been tried.
    let round = served_events.map(Some).chain(futures::stream::iter([None]));

    // Track whether a list request has succeeded for any API version. If none has, the kind counts
    // as not installed, and an empty list is reported.
    let mut has_listed = false;
    round.flat_map(move |event| {
        if matches!(event, Some(Ok(Event::InitDone))) {
            has_listed = true;
        }
        match event {
            Some(event) => futures::stream::iter([event]).boxed(),
            None if has_listed => futures::stream::empty().boxed(),
            None => events_for_missing_kind(),
        }
    })
}

/// Returns whether the event is a 404 error, which means that the API server does not serve the
/// watched kind or version.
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

/// Returns the watch events for a kind that the API server does not serve, for example because its
/// CRD is missing. The events report that there are no objects. Then the stream waits for
/// `NOT_SERVED_PAUSE`, so that the next attempt does not follow too soon. The watch's own back-off
/// cannot ensure this, because every new list request resets it.
fn events_for_missing_kind<K: Send + 'static>() -> EventStream<K> {
    let sleep = futures::stream::once(tokio::time::sleep(NOT_SERVED_PAUSE));
    // Turn the sleep into a stream without events. The stream ends when the sleep is over.
    let pause = sleep.filter_map(|()| ready(None));
    let empty_list = futures::stream::iter([Ok(Event::Init), Ok(Event::InitDone)]);
    empty_list.chain(pause).boxed()
}

/// Watches objects as untyped JSON. This function is not generic, so it is compiled only once.
fn watch_json_objects(
    target: &UntypedResourceClient,
    config: Config,
    backoff: Box<dyn Backoff>,
) -> EventStream<UntypedObject> {
    watch_untyped(target.to_kube_api(), config, backoff)
}

/// Works like [`watch()`], but takes `kube`'s own `Api`. Use it, for example, for a kind that is
/// known only at run time.
///
/// `kube`'s watcher lists the objects again only after an event with the code 410. After any other
/// error, it requests the same revision forever. This watch lists the objects again whenever the
/// server cannot continue from that revision.
pub fn watch_untyped<K>(
    api: kube::Api<K>,
    config: Config,
    backoff: Box<dyn Backoff>,
) -> BoxStream<'static, Result<Event<K>>>
where
    K: kube::Resource + Clone + Debug + DeserializeOwned + Send + 'static,
{
    let first_watcher = watcher(api.clone(), config.clone()).boxed();

    // Later lists must return the newest data. Otherwise a master that lags behind could return
    // older objects than the caller already has.
    let config = config.list_semantic(ListSemantic::MostRecent);
    let new_watcher = move || watcher(api.clone(), config.clone()).boxed();

    // Pass on every event. If the watch cannot continue, replace the watcher, because a new
    // watcher begins with a list.
    let events =
        futures::stream::unfold((first_watcher, new_watcher), |(mut current, new_watcher)| async {
            let event = current.next().await?;
            if event.as_ref().is_err_and(watch_error_requires_relist) {
                current = new_watcher();
            }
            Some((event, (current, new_watcher)))
        });
    events.backoff(backoff).boxed()
}

/// Returns whether a failed watch cannot continue from its revision, so that the objects must be
/// listed again. This is the case if:
///
/// - the kind is no longer served (404),
/// - the revision is too old (410),
/// - the server cannot convert the next event (500), or
/// - the store was restored to an earlier revision (`ResourceVersionTooLarge`).
fn watch_error_requires_relist(error: &Error) -> bool {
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

/// Watches pods. Each pod is parsed directly into its Rust type, without an untyped JSON tree.
fn watch_pods(
    target: &UntypedResourceClient,
    config: Config,
    backoff: Box<dyn Backoff>,
) -> EventStream<Pod> {
    let pod_if_valid = |watched_pod| match watched_pod {
        WatchedPod::Valid(pod) => Some(*pod),
        WatchedPod::Invalid(object) => {
            error!(name = ?object.name(), "skipping an object that cannot be parsed as a pod");
            None
        }
    };
    let events = watch_untyped(target.to_kube_api(), config, backoff);
    filter_map_event_objects(events, pod_if_valid)
}

/// Converts the object in each event with `convert`, and skips the event if `convert` returns
/// `None`.
///
/// The stream is polled by hand, because `filter_map` would compile another future for each kind.
fn filter_map_event_objects<T: 'static, K: 'static>(
    mut events: EventStream<T>,
    convert: fn(T) -> Option<K>,
) -> EventStream<K> {
    Box::pin(futures::stream::poll_fn(move |context| {
        // `?` passes an error on to the caller, and `ready!` returns if no event has arrived yet.
        while let Some(event) = std::task::ready!(events.poll_next_unpin(context)?) {
            if let Some(converted) = convert_event(event, convert) {
                return Poll::Ready(Some(Ok(converted)));
            }
        }
        Poll::Ready(None)
    }))
}

/// Converts the object in one event. Returns `None` if `convert` rejects the object.
fn convert_event<T, K>(event: Event<T>, convert: impl Fn(T) -> Option<K>) -> Option<Event<K>> {
    Some(match event {
        Event::Apply(object) => Event::Apply(convert(object)?),
        Event::Delete(object) => Event::Delete(convert(object)?),
        Event::InitApply(object) => Event::InitApply(convert(object)?),
        Event::Init => Event::Init,
        Event::InitDone => Event::InitDone,
    })
}

/// Deserializes an untyped object into `K`. If that fails, logs the error and returns `None`.
fn decode_object<K: DeserializeOwned>(object: UntypedObject) -> Option<K> {
    match skiff_codec::decode(object.as_json()) {
        Ok(decoded) => Some(decoded),
        Err(error) => {
            log_invalid_object(&object, &error);
            None
        }
    }
}

fn log_invalid_object(object: &UntypedObject, error: &serde_json::Error) {
    error!(name = ?object.name(), %error, "skipping an object that cannot be parsed as its kind");
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use serde_json::{Value, json};

    use super::*;
    use crate::Delays;

    #[tokio::test(start_paused = true)]
    async fn objects_stay_when_another_version_is_served() {
        // The CRD's served version changes from `old` to `new` after the first list, before the
        // watch that follows this list.
        static IS_REPLACED: AtomicBool = AtomicBool::new(false);
        let service = tower::service_fn(|request: http::Request<kube::client::Body>| {
            let is_served = if request.uri().path().contains("/old/") {
                !IS_REPLACED.swap(true, Ordering::Relaxed)
            } else {
                IS_REPLACED.load(Ordering::Relaxed)
            };
            let metadata = json!({"name": "a", "resourceVersion": "1"});
            let (code, body) = if is_served {
                (200, json!({"metadata": metadata, "items": [{"metadata": metadata}]}))
            } else {
                (404, json!({"status": "Failure", "code": 404}))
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
