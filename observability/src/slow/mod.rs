//! The types of slow motion, in which a lab is paused and the user lets it run one step at a time.
//!
//! A step is one action of the scheduler, a controller or an agent. The module [`seen`] describes
//! the inputs of the action, [`diff`] describes what it writes, and [`sources`] finds the function
//! that decided on it. The API server delays the actions until the user releases them.

pub mod diff;
pub mod seen;
pub mod sources;

use serde::{Deserialize, Serialize};

/// The URL path at which the API server serves the [`Mode`]. The paths of all operations of slow
/// motion begin with this path.
pub const PATH: &str = "/skiff/slow";

/// The parts of the cluster that slow motion can pause.
pub const PARTS: [&str; 3] = [CONTROLLERS, SCHEDULER, AGENTS];
/// The name with which a user pauses all controllers.
pub const CONTROLLERS: &str = "controllers";
/// The name with which a user pauses the scheduler.
pub const SCHEDULER: &str = "scheduler";
/// The name with which a user pauses the agents of all nodes.
pub const AGENTS: &str = "agents";

/// Says which parts of the cluster are paused by slow motion. Every user may read this.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Mode {
    /// The names of the paused parts of the cluster. Each name is one of [`PARTS`].
    pub paused: Vec<String>,
    /// Whether the cluster is a lab that this user may pause and run step by step.
    pub steerable: bool,
}

impl Mode {
    /// Returns a message that tells users that the lab is paused, and how to continue. Returns
    /// `None` if nothing is paused.
    pub fn notice(&self) -> Option<String> {
        let how_to_continue = "`skiff lab step` lets one action through, and `skiff lab resume` \
                               lets all actions through";
        (!self.paused.is_empty())
            .then(|| format!("The lab is paused ({}): {how_to_continue}.", self.paused.join(", ")))
    }
}

/// One action of the scheduler, a controller or an agent, as slow motion shows it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Step {
    /// The step's number, which starts again at 1 with each pause. It is 0 while the action is
    /// still waiting.
    pub number: usize,
    /// The part of the cluster that takes the action. It is one of [`PARTS`].
    pub part: String,
    /// The component that takes the action, such as `replicaset controller`.
    pub actor: String,
    /// The description of the action, such as `creates Pod default/web-…`. Together, `actor` and
    /// `action` form a sentence.
    pub action: String,
    /// Lines that describe the objects on which the component based its decision.
    pub saw: Vec<String>,
    /// The change that the action makes to an object, as lines of YAML. Each line begins with `+`,
    /// `-` or a space.
    pub diff: Vec<String>,
    /// A sentence that explains the rule by which the component decided on this action.
    pub rule: String,
    /// The path of the source file of Skiff that contains the deciding function.
    pub file: String,
    /// The name of the function in Skiff's source code that decided on this action.
    pub function: String,
    /// Whether the action has finished. It remains false if the component never reports the end of
    /// the action.
    pub finished: bool,
    /// The error message, if the action failed.
    pub error: Option<String>,
}

/// The progress of slow motion: the steps that were taken recently, and the steps that come next.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Progress {
    /// A token that changes whenever any other field changes. Clients use it to wait for the next
    /// change.
    pub version: String,
    /// The names of the paused parts of the cluster. Each name is one of [`PARTS`].
    pub paused: Vec<String>,
    /// The steps that were taken most recently, oldest first.
    pub taken: Vec<Step>,
    /// The first few waiting actions, in the order in which they will run.
    pub next: Vec<Step>,
    /// The total number of waiting actions.
    pub waiting: usize,
}
