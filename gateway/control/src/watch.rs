//! Watches the objects of one kind. This file also has the delays that the control loops of the
//! gateway and the mesh share.

use std::time::Duration;

use futures::stream::BoxStream;
use futures::{StreamExt as _, stream};
use kube::Client;
use serde_json::Value;
use skiff_client::{Change, Delays, Reflector, watch_any_version};
use skiff_mesh_identity::warn_seldom;

use crate::kind::{Kind, ObjectKey};

/// The longest time that a new routing table waits for a missing Secret or ConfigMap.
///
/// The API server sends and withdraws such an object together with the route that refers to it. But
/// the two objects arrive on different watches, so either of them may arrive first.
pub(crate) const MISSING_DATA_TIMEOUT: Duration = Duration::from_millis(250);
/// An additional delay before a warning about a missing object is written. The object may still
/// arrive, and an Event cannot be withdrawn.
pub(crate) const WARNING_DELAY: Duration = Duration::from_secs(1);

/// After this many watch events, the control loop returns unused heap memory to the operating
/// system.
pub(crate) const TRIM_EVENTS: usize = 500;
/// The time for which the control loop must be idle before it trims the heap.
pub(crate) const TRIM_PAUSE: Duration = Duration::from_millis(200);

pub(crate) type WatchEventStream = BoxStream<'static, (Kind, Change<Value, ObjectKey>)>;

pub(crate) fn watch_kind(client: &Client, kind: Kind) -> WatchEventStream {
    let (namespace, selection) = kind.watch_namespace_and_selectors();
    let events = watch_any_version(
        kind.api_clients_for_all_versions(client, namespace),
        selection,
        Delays::ONE_SECOND,
    );
    let reflector = Reflector::over(kind.name(), events)
        .keyed(move |object| ObjectKey::from_object(kind, object));
    let changes = stream::unfold(reflector.logging(warn_seldom), move |mut reflector| async move {
        let change = reflector.next().await;
        Some(((kind, change), reflector))
    });
    changes.boxed()
}
