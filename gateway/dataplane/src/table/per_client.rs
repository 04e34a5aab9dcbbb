//! State that each client of a backend has for itself. A client is a pod or a gateway.
//!
//! A pod's calls may fail for reasons of its own, such as a NetworkPolicy or a short time-out.
//! That must not eject endpoints or use up retries for the other pods of its node.

use std::sync::{Arc, Weak};

use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};

use super::{Dial, Dialler};

/// Weak, since a dialler keeps its pod's network namespace open. `None` is the process.
type Client = Option<Weak<dyn Dial>>;

#[derive(Default)]
pub(crate) struct PerClient<T>(Mutex<Vec<(Client, T)>>);

impl<T: Default> PerClient<T> {
    /// Locks the state of a client. A new client removes that of the departed ones.
    pub(crate) fn of(&self, client: &Dialler) -> MappedMutexGuard<'_, T> {
        MutexGuard::map(self.0.lock(), |all| {
            let is_own = |of: &Client| of.as_ref().map(|it| it.as_ptr().cast()) == client.id();
            let index = all.iter().position(|(of, _)| is_own(of)).unwrap_or_else(|| {
                all.retain(|(of, _)| of.as_ref().is_none_or(|it| it.strong_count() > 0));
                all.push((client.0.as_ref().map(Arc::downgrade), T::default()));
                all.len() - 1
            });
            &mut all[index].1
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
                *counts.of(client) += 1;
                *counts.of(client)
            });
            assert_eq!(seen, [1, 2, round + 1]);
        }
        assert_eq!(counts.0.lock().len(), 2);
    }
}
