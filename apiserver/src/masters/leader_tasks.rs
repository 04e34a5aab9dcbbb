//! Runs the background tasks that only the leading master's API server may run. Two copies of such
//! a task would conflict.

use std::any::type_name;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use kube::Client;
use skiff_store::Leadership;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Runs `work` whenever this master is the leader, until `cancel` is triggered or the work
/// finishes. If the work panics, it is started again.
///
/// When a leadership term ends, the running work is dropped. `client_of` creates a client that is
/// bound to one term, so the server also refuses that client's pending writes from then on.
pub(crate) fn run_while_leading<W: Future<Output = ()> + Send + 'static>(
    client_of: impl Fn(u64) -> Client + Send + Sync + 'static,
    work: impl Fn(Client) -> W + Send + Sync + 'static,
    leadership: watch::Receiver<Leadership>,
    cancel: CancellationToken,
) -> BoxFuture<'static, ()> {
    let in_term = Box::new(move |term| work(client_of(term)).boxed());
    run_in_each_term(type_name::<W>(), in_term, leadership, cancel).boxed()
}

/// The non-generic part of [`run_while_leading`]. It is a separate function so that it is compiled
/// only once, and not for each caller.
async fn run_in_each_term(
    name: &'static str,
    work: Box<dyn Fn(u64) -> BoxFuture<'static, ()> + Send + Sync>,
    mut leadership: watch::Receiver<Leadership>,
    cancel: CancellationToken,
) {
    let lead = async {
        // `wait_for` fails when the store has closed, which ends the loop.
        while let Ok(term) = leadership.wait_for(|now| now.is_leader).await.map(|now| now.term) {
            tokio::select! {
                () = skiff_util::panics::keep_running(name, || work(term)) => return,
                _ = leadership.wait_for(|now| !now.is_leader || now.term != term) => {}
            }
        }
    };
    tokio::select! {
        () = cancel.cancelled() => {}
        () = lead => {}
    }
}

#[cfg(test)]
mod tests {
    use kube::client::Body;
    use tokio::sync::mpsc;

    use super::*;

    /// Sends its term and the text "left" to a channel when it is dropped.
    struct DropReporter(u64, mpsc::UnboundedSender<(u64, &'static str)>);

    impl Drop for DropReporter {
        fn drop(&mut self) {
            let _ = self.1.send((self.0, "left"));
        }
    }

    #[tokio::test]
    async fn only_the_leader_works_and_only_for_its_term() {
        let (seen_tx, mut seen_rx) = mpsc::unbounded_channel();
        // A fake API server that never responds. It reports each request, and each cancellation of
        // a request.
        let client_of = move |term| {
            let seen_tx = seen_tx.clone();
            let service = tower::service_fn(move |_: http::Request<Body>| {
                let _ = seen_tx.send((term, "asked"));
                let waiting = DropReporter(term, seen_tx.clone());
                async move {
                    let _waiting = waiting;
                    std::future::pending::<Result<http::Response<Body>, std::io::Error>>().await
                }
            });
            Client::new(service, "default")
        };
        let work = |client: Client| async move {
            let _ = client.apiserver_version().await;
        };
        let leadership = |term, is_leader| Leadership { term, leader: Some(1), is_leader };
        let (leadership_tx, leadership_rx) = watch::channel(leadership(1, false));
        let cancel = CancellationToken::new();
        let working =
            tokio::spawn(run_while_leading(client_of, work, leadership_rx, cancel.clone()));
        // If the work also ran on a follower, the test would see term 1 before term 2.
        tokio::task::yield_now().await;
        leadership_tx.send_replace(leadership(2, true));
        assert_eq!(seen_rx.recv().await, Some((2, "asked")));
        leadership_tx.send_replace(leadership(3, false));
        assert_eq!(seen_rx.recv().await, Some((2, "left")));
        leadership_tx.send_replace(leadership(4, true));
        assert_eq!(seen_rx.recv().await, Some((4, "asked")));
        // The leadership is lost and regained before the task gets to run again.
        leadership_tx.send_replace(leadership(6, true));
        assert_eq!(seen_rx.recv().await, Some((4, "left")));
        assert_eq!(seen_rx.recv().await, Some((6, "asked")));
        cancel.cancel();
        working.await.unwrap();
        assert_eq!(seen_rx.recv().await, Some((6, "left")));
    }
}
