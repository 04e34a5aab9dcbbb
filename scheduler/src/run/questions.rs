//! Passes the questions of users to the running scheduler.
//!
//! With `skiffctl why`, a user can ask why a pod has its node, or why it has no node. The answer
//! depends on the scheduler's cache, which only the main loop may access. So an [`Explainer`] sends
//! each question through a channel, and waits for the main loop's answer.

use k8s_openapi::api::core::v1::Pod;
use skiff_api::scheduling::Explanation;
use tokio::sync::{mpsc, oneshot};

/// The capacity of the channel for users' questions about why a pod has or lacks a node. When the
/// channel is full, callers wait.
const QUESTION_CHANNEL_CAPACITY: usize = 16;

/// A request to explain why a pod has its node, or why it has no node.
pub(super) struct Question {
    /// The user asks about the scheduling of this pod.
    pub(super) pod: Box<Pod>,
    /// The channel through which the main loop sends its explanation back.
    pub(super) answer_tx: oneshot::Sender<Explanation>,
}

/// Asks a running scheduler about its decisions. An `Explainer` is cheap to clone.
#[derive(Clone)]
pub struct Explainer(mpsc::Sender<Question>);

/// The scheduler's end of the channel for questions. [`Explainer`]s use the channel to ask why a
/// pod has its node, or why it has no node.
pub struct Questions(mpsc::Receiver<Question>);

impl Explainer {
    /// Creates a channel for asking why a pod has or lacks a node. Returns the sending end as an
    /// `Explainer`, and the receiving end, which must be given to the scheduler.
    pub fn new() -> (Self, Questions) {
        let (questions_tx, questions_rx) = mpsc::channel(QUESTION_CHANNEL_CAPACITY);
        (Self(questions_tx), Questions(questions_rx))
    }

    /// Explains why `pod` has its node, or why it has no node. Returns `None` if the scheduler
    /// stops without an answer.
    pub async fn explain(&self, pod: Pod) -> Option<Explanation> {
        let (answer_tx, answer_rx) = oneshot::channel();
        let question = Question { pod: Box::new(pod), answer_tx };
        self.0.send(question).await.ok()?;
        answer_rx.await.ok()
    }
}

impl Questions {
    /// Waits until a user asks for an explanation of a pod's scheduling. Returns `None` if all
    /// [`Explainer`]s have been dropped.
    pub(super) async fn recv(&mut self) -> Option<Question> {
        self.0.recv().await
    }
}
