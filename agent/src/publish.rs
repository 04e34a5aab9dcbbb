//! A helper that sends a value on a Tokio `watch` channel, and wakes the receivers only if the
//! value has changed.

use tokio::sync::watch;

/// Stores `value` in the `watch` channel. The channel's receivers are woken only if `value` differs
/// from the previous value.
pub(crate) fn publish_if_changed<T: PartialEq>(sender: &watch::Sender<T>, value: T) {
    sender.send_if_modified(|known| std::mem::replace(known, value) != *known);
}
