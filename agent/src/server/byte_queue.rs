//! A queue whose capacity is measured in bytes instead of in messages.
//!
//! Clients choose the size of their messages. A limit on the number of messages would not be
//! enough. A single client could then exhaust the agent's memory, by sending to a process or port
//! that reads nothing.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

/// The number of bytes added to each item's payload size. It accounts for the memory that the queue
/// needs to store the item.
const ITEM_OVERHEAD_BYTES: usize = 256;

/// An item that knows its size, so that the queue can count it against its capacity.
pub(super) trait PayloadSize {
    /// Returns the size of the item's payload in bytes.
    fn payload_bytes(&self) -> usize;
}

impl PayloadSize for Bytes {
    fn payload_bytes(&self) -> usize {
        self.len()
    }
}

/// The sending half of a byte-limited queue.
#[derive(Debug, Clone)]
pub(super) struct Sender<T> {
    items: mpsc::UnboundedSender<(T, OwnedSemaphorePermit)>,
    free_bytes: Arc<Semaphore>,
    capacity: u32,
}

/// The receiving half of a byte-limited queue.
#[derive(Debug)]
pub(crate) struct Receiver<T> {
    items: mpsc::UnboundedReceiver<(T, OwnedSemaphorePermit)>,
    free_bytes: Arc<Semaphore>,
}

/// The error that a sender gets if the queue's receiver was dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct QueueClosed;

/// Creates a queue that can contain `capacity` bytes. An item that is larger than the capacity
/// waits until the queue is empty, and then fills the whole queue.
pub(super) fn channel<T: PayloadSize>(capacity: u32) -> (Sender<T>, Receiver<T>) {
    let (items_tx, items_rx) = mpsc::unbounded_channel();
    let free_bytes = Arc::new(Semaphore::new(capacity as usize));
    let sender = Sender { items: items_tx, free_bytes: Arc::clone(&free_bytes), capacity };
    (sender, Receiver { items: items_rx, free_bytes })
}

impl<T: PayloadSize> Sender<T> {
    /// Adds an item to the queue. Waits until the queue has enough free capacity.
    pub(super) async fn send(&self, item: T) -> Result<(), QueueClosed> {
        let size = u32::try_from(item.payload_bytes().saturating_add(ITEM_OVERHEAD_BYTES))
            .unwrap_or(u32::MAX);
        let acquire = Arc::clone(&self.free_bytes).acquire_many_owned(size.min(self.capacity));
        let permit = acquire.await.map_err(|_| QueueClosed)?;
        self.items.send((item, permit)).map_err(|_| QueueClosed)
    }
}

impl<T> Receiver<T> {
    /// Waits for the next item. Returns `None` once the queue is empty and all senders have been
    /// dropped.
    pub(crate) async fn recv(&mut self) -> Option<T> {
        self.items.recv().await.map(|(item, _)| item)
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        // Closing the semaphore wakes the senders that wait for capacity, and they then get an
        // error.
        self.free_bytes.close();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::FutureExt;
    use skiff_test_needs::scaled;

    use super::*;

    #[tokio::test]
    async fn the_capacity_counts_bytes() {
        let (sender, mut receiver) = channel::<Bytes>(10_000);
        let piece = |size| Bytes::from(vec![7; size]);
        for _ in 0..4 {
            sender.send(piece(2_000)).now_or_never().expect("room").unwrap();
        }
        assert!(sender.send(piece(2_000)).now_or_never().is_none(), "full");
        for _ in 0..4 {
            assert_eq!(receiver.recv().await.unwrap().len(), 2_000);
        }
        sender.send(piece(1_000_000)).now_or_never().expect("alone it may be larger").unwrap();
        assert!(sender.send(piece(0)).now_or_never().is_none(), "not beside a large one");
        assert_eq!(receiver.recv().await.unwrap().len(), 1_000_000);
        drop(sender);
        assert_eq!(receiver.recv().await, None);
    }

    #[tokio::test]
    async fn waiting_senders_notice_a_dropped_receiver() {
        let (sender, receiver) = channel::<Bytes>(1_000);
        sender.send(Bytes::from(vec![0; 2_000])).await.unwrap();
        let waiting = tokio::spawn(async move { sender.send(Bytes::new()).await });
        tokio::task::yield_now().await;
        drop(receiver);
        let result = tokio::time::timeout(scaled(Duration::from_secs(5)), waiting).await.unwrap();
        assert_eq!(result.unwrap(), Err(QueueClosed));
    }
}
