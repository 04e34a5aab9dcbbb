//! Deletes veth pairs in batches, so that many pods can be detached quickly.
//!
//! While the kernel deletes an interface, it blocks all other changes of interfaces for about 20
//! ms. Deleting many veth pairs one after another would therefore be slow.
//!
//! The kernel can also delete a whole group of interfaces (`ip link set … group N`). The 20 ms are
//! then needed only once. So while one deletion runs, further veth pairs wait in a queue. The next
//! deletion removes them all together.

use parking_lot::Mutex;
use rtnetlink::{Handle, LinkUnspec};

use super::NetworkError;
use super::netlink::{
    NetworkInterface, delete_link, delete_link_group, find_link, is_no_such_interface,
    to_network_error,
};

/// The number of the interface group that collects veth pairs for deletion. The bytes spell "skif".
/// If administrators use groups at all, they choose small numbers.
const DELETION_GROUP: u32 = 0x736b_6966;

/// The queue of veth pairs that wait to be deleted in one network namespace.
#[derive(Debug, Default)]
pub(super) struct DeleteBatch {
    /// The veth pairs that wait for deletion. They will be deleted together in one request to the
    /// kernel.
    waiting: Mutex<Vec<NetworkInterface>>,
    /// Held while a batch is being deleted, so that only one batch runs at a time.
    deletion_lock: tokio::sync::Mutex<()>,
}

impl DeleteBatch {
    /// Deletes the veth pair that `link` belongs to. Succeeds also if the pair no longer exists.
    pub(super) async fn delete_veth_pair(
        &self,
        handle: &Handle,
        link: NetworkInterface,
    ) -> Result<(), NetworkError> {
        // Add this veth pair to the list of pairs to delete, and wait until no other task is
        // deleting pairs.
        let name = link.name.clone();
        self.waiting.lock().push(link);
        let _deletion_guard = self.deletion_lock.lock().await;

        // Delete all veth pairs that are in the queue now, including those of other tasks.
        let batch = std::mem::take(&mut *self.waiting.lock());
        match batch.as_slice() {
            [] => {}
            [only_link] => delete_link(handle, only_link).await?,
            _ => delete_links_as_group(handle, &batch).await?,
        }
        if batch.iter().any(|link| link.name == name) {
            return Ok(());
        }

        // Another task took this veth pair from the waiting list to delete it, but that deletion
        // may have failed. If the pair still exists, delete it here, so that this caller sees any
        // error.
        match find_link(handle, &name).await? {
            Some(remaining_link) => delete_link(handle, &remaining_link).await,
            None => Ok(()),
        }
    }
}

/// Moves the interfaces into one interface group, and deletes that group with a single request.
async fn delete_links_as_group(
    handle: &Handle,
    links: &[NetworkInterface],
) -> Result<(), NetworkError> {
    for link in links {
        let join_group =
            LinkUnspec::new_with_ifindex(link.index).link_group(DELETION_GROUP).build();
        match handle.link().set(join_group).execute().await {
            // The kernel has already deleted the veth pair together with the pod's sandbox.
            Err(error) if is_no_such_interface(&error) => {}
            result => result
                .map_err(to_network_error(&format!("mark interface {} for deletion", link.name)))?,
        }
    }
    delete_link_group(handle, DELETION_GROUP).await
}
