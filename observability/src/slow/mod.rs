//! Slow motion: the steps of a paused lab, and their descriptions.
//!
//! A step is one action of the scheduler, a controller or an agent. [`seen`] words its
//! inputs, [`diff`] its write, and [`sources`] names the function that decided it. The API
//! server holds the actions and releases them.

pub mod diff;
pub mod seen;
pub mod sources;

use serde::{Deserialize, Serialize};

/// Path of the [`Mode`]. The operations of slow motion are below it.
pub const PATH: &str = "/skiff/slow";

/// The parts that can be paused.
pub const PARTS: [&str; 3] = [CONTROLLERS, SCHEDULER, AGENTS];
/// All controllers, as a part.
pub const CONTROLLERS: &str = "controllers";
/// The scheduler, as a part.
pub const SCHEDULER: &str = "scheduler";
/// The agents of all nodes, as a part.
pub const AGENTS: &str = "agents";

/// The paused parts, as every user may see them.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Mode {
    /// Some of [`PARTS`].
    pub paused: Vec<String>,
    /// Whether this is a lab in which the user may pause and step.
    pub steerable: bool,
}

impl Mode {
    /// A line for users who wonder why nothing happens. `None` if all parts run.
    pub fn notice(&self) -> Option<String> {
        let how_to_continue = "`skiff lab step` lets one action through, `skiff lab resume` all";
        (!self.paused.is_empty())
            .then(|| format!("The lab is paused ({}): {how_to_continue}.", self.paused.join(", ")))
    }
}

/// One action.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Step {
    /// Counts from 1 in each pause; 0 while the action waits.
    pub number: usize,
    /// One of [`PARTS`].
    pub part: String,
    /// Such as `replicaset controller`.
    pub actor: String,
    /// Continues the sentence that the actor begins.
    pub action: String,
    /// The state from which the actor decided.
    pub saw: Vec<String>,
    /// Lines of YAML that begin with `+`, `-` or a space.
    pub diff: Vec<String>,
    /// The rule that the function follows.
    pub rule: String,
    /// Path of the function's file in Skiff's sources.
    pub file: String,
    /// The function that decided.
    pub function: String,
    /// False while the action runs, or if its actor never reported the end.
    pub finished: bool,
    /// The reason if the action failed.
    pub error: Option<String>,
}

/// The recent and the next steps.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Progress {
    /// Changes with any other field.
    pub version: String,
    /// Some of [`PARTS`].
    pub paused: Vec<String>,
    /// The last steps, the oldest first.
    pub taken: Vec<Step>,
    /// The first of the waiting actions, in order.
    pub next: Vec<Step>,
    /// Number of all waiting actions.
    pub waiting: usize,
}
