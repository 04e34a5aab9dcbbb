//! Decides when a watched trace asks the scheduler again for the explanations that it did not get.
//!
//! A request fails while the masters elect a leader, but also for as long as Skiff's scheduler is
//! turned off. So the pause doubles after each failure. A trace that has all its explanations sets
//! no timer.

use std::collections::BTreeMap;
use std::time::Duration;

use skiff_api::scheduling::Explanation;
use skiff_diagnosis::trace::PodQuestion;
use tokio::time::{Instant, sleep_until};

const FIRST_PAUSE: Duration = Duration::from_secs(2);

/// The next attempt to get the explanations for one list of pods.
#[derive(Default)]
pub(super) struct ExplanationRetry {
    pause: Duration,
    due_at: Option<Instant>,
}

impl ExplanationRetry {
    /// Plans another attempt, unless each of the `pods` has an entry in `explanations`.
    pub(super) fn plan(
        &mut self,
        pods: &[PodQuestion],
        explanations: &BTreeMap<String, Explanation>,
    ) {
        if pods.iter().all(|pod| explanations.contains_key(&pod.uid)) {
            self.due_at = None;
            return;
        }
        self.pause = self.pause.saturating_mul(2).max(FIRST_PAUSE);
        self.due_at = Instant::now().checked_add(self.pause);
    }

    pub(super) fn is_due(&self) -> bool {
        self.due_at.is_some_and(|due_at| due_at <= Instant::now())
    }

    /// Never returns if no attempt is planned.
    pub(super) async fn wait_until_due(&self) {
        match self.due_at {
            Some(due_at) => sleep_until(due_at).await,
            None => std::future::pending().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn attempts_back_off_and_end_with_the_last_explanation() {
        let pod = |uid: &str| PodQuestion { name: uid.into(), uid: uid.into(), pending_at: None };
        let pods = [pod("a"), pod("b")];
        let mut explanations = BTreeMap::from([("a".to_owned(), Explanation::default())]);
        let mut retry = ExplanationRetry::default();

        for pause_seconds in [2, 4, 8] {
            let failed_at = Instant::now();
            retry.plan(&pods, &explanations);
            assert!(!retry.is_due());
            retry.wait_until_due().await;
            assert!(retry.is_due());
            assert_eq!(failed_at.elapsed().as_secs(), pause_seconds);
        }

        explanations.insert("b".to_owned(), Explanation::default());
        retry.plan(&pods, &explanations);
        assert!(timeout(Duration::from_secs(600), retry.wait_until_due()).await.is_err());
        assert!(!retry.is_due());
    }
}
