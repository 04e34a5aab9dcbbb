//! Records which pass a task is running, for the slow motion of a lab.
//!
//! In slow motion, the API server announces each write together with the controller that sent it.
//! The request itself does not identify the controller's pass. However, an API server in the same
//! process handles a request in the task of the sender. The runner therefore stores the pass in a
//! task-local variable, and the API server reads that variable with `current_pass`.

use std::sync::{Arc, OnceLock};

use crate::framework::any_key::AnyKey;

/// Lines of text that slow motion stores once during a pass, and reuses for the pass's later
/// writes.
type PassNotes = Arc<OnceLock<Vec<String>>>;

/// The description of the pass that a task is running.
struct RunningReconcile {
    /// The name of the controller that runs the pass.
    controller: &'static str,
    /// The key that the pass reconciles.
    key: AnyKey,
    /// The storage for notes about the pass. It is allocated only when `current_pass` is called.
    notes: OnceLock<PassNotes>,
}

tokio::task_local! {
    static PASS: RunningReconcile;
}

/// Describes the pass that the calling task is running. Returns the controller's name, the key as
/// text, and a place to store notes about the pass. Returns `None` outside a pass.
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
    key: AnyKey,
    pass: F,
) -> impl Future<Output = F::Output> {
    let running_pass = RunningReconcile { controller, key, notes: OnceLock::new() };
    PASS.scope(running_pass, pass)
}
