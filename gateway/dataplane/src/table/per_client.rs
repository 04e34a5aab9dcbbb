//! State that is kept separately for each client of a backend. A client is a pod or a gateway.
//!
//! A pod's calls may fail for reasons that concern only that pod, such as a NetworkPolicy or a
//! short timeout. Such failures must not eject endpoints, or use up retries, for the other pods on
//! the node.

use std::sync::{Arc, Weak};

use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};

use super::{Dial, Dialler};

/// Identifies a client by its [`Dial`], the object that creates the client's sockets. The reference
/// is weak, because that object keeps its pod's network namespace alive. `None` stands for
/// connections from this process's own network namespace.
type ClientKey = Option<Weak<dyn Dial>>;

#[derive(Default)]
pub(crate) struct PerClient<T>(Mutex<Vec<(ClientKey, T)>>);

impl<T: Default> PerClient<T> {
    /// Locks and returns the state of a client. If the client is new, this also removes the state
    /// of clients that no longer exist.
    pub(crate) fn lock_for_client(&self, client: &Dialler) -> MappedMutexGuard<'_, T> {
        MutexGuard::map(self.0.lock(), |entries| {
            let is_this_client =
                |key: &ClientKey| key.as_ref().map(|dial| dial.as_ptr().cast()) == client.id();
            if let Some(index) = entries.iter().position(|(key, _)| is_this_client(key)) {
                return &mut entries[index].1;
            }
            entries.retain(|(key, _)| key.as_ref().is_none_or(|dial| dial.strong_count() > 0));
            let index = entries.len();
            entries.push((client.0.as_ref().map(Arc::downgrade), T::default()));
            &mut entries[index].1
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_client_inherits_nothing_and_removes_the_departed() {
        let counts = PerClient::<u32>::default();
        for round in 0..10 {
            let pod = Dialler::new(Dialler::default());
            let seen = [&pod, &pod.clone(), Dialler::PROCESS].map(|client| {
                *counts.lock_for_client(client) += 1;
                *counts.lock_for_client(client)
            });
            assert_eq!(seen, [1, 2, round + 1]);
        }
        assert_eq!(counts.0.lock().len(), 2);
    }
}
