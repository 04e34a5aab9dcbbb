//! Publishes state on a watch channel.

use tokio::sync::watch;

/// Sends `value`, and wakes the receivers only if `value` differs from the previous value.
pub(crate) fn publish_if_changed<T: PartialEq>(sender: &watch::Sender<T>, value: T) {
    sender.send_if_modified(|known| std::mem::replace(known, value) != *known);
}
