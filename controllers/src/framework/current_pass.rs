//! Records which controller and which object the current Tokio task is reconciling. One such
//! reconciliation is called a *pass*. The record is needed for *slow motion*, a teaching mode in
//! which the cluster pauses before each action.
//!
//! In slow motion, the API server announces each write together with the controller that sent it.
//! The request itself does not identify the controller's pass. However, an API server in the same
//! process handles a request in the task of the sender. The runner therefore stores the pass in a
//! task-local variable, and the API server reads that variable with `current_pass`.

use std::fmt::Debug;
use std::sync::{Arc, OnceLock};

/// Lines of text about one reconciliation, for slow motion. Slow motion is a teaching mode that
/// announces each write. It stores the lines once, and reuses them for the later writes of the same
/// reconciliation.
type PassNotes = Arc<OnceLock<Vec<String>>>;

/// Describes the reconciliation that a Tokio task is running: which controller is working on which
/// object.
struct RunningReconcile {
    /// The name of the controller that is reconciling.
    controller: &'static str,
    /// The work queue key that is being reconciled, usually an object's namespace and name.
    key: Box<dyn Debug + Send>,
    /// A place where the caller of `current_pass` can store lines of text until this reconciliation
    /// ends. It is allocated only when `current_pass` is called.
    notes: OnceLock<PassNotes>,
}

tokio::task_local! {
    static PASS: RunningReconcile;
}

/// Describes the reconciliation that the calling Tokio task is running. Returns the controller's
/// name, the work queue key as text, and a place for lines of text. The caller can store lines
/// there until the reconciliation ends. Returns `None` if the task is not reconciling anything.
pub fn current_pass() -> Option<(&'static str, String, PassNotes)> {
    let description = PASS.try_with(|pass| {
        let key_text = format!("{:?}", pass.key);
        let notes = pass.notes.get_or_init(PassNotes::default);
        (pass.controller, key_text, Arc::clone(notes))
    });
    description.ok()
}

/// Wraps the future `pass`, so that [`current_pass`] returns `controller` and `key` while the
/// future runs.
pub(crate) fn with_task_local_reconcile_info<F: Future>(
    controller: &'static str,
    key: Box<dyn Debug + Send>,
    pass: F,
) -> impl Future<Output = F::Output> {
    let running_pass = RunningReconcile { controller, key, notes: OnceLock::new() };
    PASS.scope(running_pass, pass)
}
