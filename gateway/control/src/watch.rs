//! Watches the objects of a kind, and paces the loops that read the events.

use std::time::Duration;

use futures::stream::BoxStream;
use futures::{StreamExt as _, stream};
use kube::Client;
use serde_json::Value;
use skiff_client::{Change, Delays, Reflector, watch_any_version};
use skiff_mesh_identity::warn_seldom;

use crate::kind::{Key, Kind};

/// Time that a new table waits for a Secret or ConfigMap. It comes and goes with the route that
/// names it, but on another watch, so either may be first.
pub(crate) const MISSING_DATA_TIMEOUT: Duration = Duration::from_millis(250);
/// Further time before an object is told what it lacks: an Event cannot be taken back.
pub(crate) const WARNING_DELAY: Duration = Duration::from_secs(1);

/// The heap is trimmed after this many events, once the loop is idle for the pause.
pub(crate) const TRIM_EVENTS: usize = 500;
pub(crate) const TRIM_PAUSE: Duration = Duration::from_millis(200);

pub(crate) type WatchEventStream = BoxStream<'static, (Kind, Change<Value, Key>)>;

pub(crate) fn watch_kind(client: &Client, kind: Kind) -> WatchEventStream {
    let (namespace, selection) = kind.watch_namespace_and_selectors();
    let events = watch_any_version(
        kind.api_clients_for_all_versions(client, namespace),
        selection,
        Delays::ONE_SECOND,
    );
    let reflector =
        Reflector::over(kind.name(), events).keyed(move |object| Key::from_object(kind, object));
    let changes = stream::unfold(reflector.logging(warn_seldom), move |mut reflector| async move {
        let mut change = reflector.next().await;
        // An older master's role lacks Nodes, and the gateway must start beside it.
        if kind == Kind::Node
            && !reflector.is_synced()
            && matches!(change, Change::Listing)
            && matches!(reflector.list_error(), Some(kube::Error::Api(status)) if status.code == 403)
        {
            change = Change::Listed([].into());
        }
        Some(((kind, change), reflector))
    });
    changes.boxed()
}
