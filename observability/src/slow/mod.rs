//! Data types for "slow motion", a learning mode in which a lab cluster is paused and the user lets
//! it run one step at a time.
//!
//! A step is one action of the scheduler, a controller or an agent. The module [`seen`] describes
//! the inputs of the action, [`diff`] describes what it writes, and [`sources`] finds the function
//! that decided on it. The API server delays the actions until the user releases them.

pub mod diff;
pub mod seen;
pub mod sources;

use serde::{Deserialize, Serialize};

/// The URL path at which the API server reports which components of a lab cluster are paused (see
/// [`Mode`]). The paths for pausing the cluster and running it step by step begin with this path.
pub const PATH: &str = "/skiff/slow";

/// The groups of components that a user can pause in a lab cluster, to watch their actions one at a
/// time.
pub const PARTS: [&str; 3] = [CONTROLLERS, SCHEDULER, AGENTS];
/// The name with which a user pauses all controllers.
pub const CONTROLLERS: &str = "controllers";
/// The name with which a user pauses the scheduler.
pub const SCHEDULER: &str = "scheduler";
/// The name that stands for the agents of all nodes in a request to pause a lab cluster.
pub const AGENTS: &str = "agents";

/// Says which components of a lab cluster are paused, so that they act only one step at a time.
/// Every user may read this information.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Mode {
    /// The groups of components that are paused: any of `controllers`, `scheduler` and `agents`
    /// (see [`PARTS`]).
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

/// One action of the scheduler, a controller or an agent, as it is shown to a user who runs a
/// paused lab cluster step by step.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Step {
    /// The position of this action among those that the user has let run since the cluster was
    /// paused, counted from 1. It is 0 while the action still waits for the user's permission.
    pub number: usize,
    /// The group of components to which the acting component belongs: `controllers`, `scheduler` or
    /// `agents` (see [`PARTS`]).
    pub part: String,
    /// The component that takes the action, such as `replicaset controller`.
    pub actor: String,
    /// The description of the action, such as `creates Pod default/web-…`. Together, `actor` and
    /// `action` form a sentence.
    pub action: String,
    /// What the acting controller, scheduler or agent saw: lines of text that describe the objects
    /// on which it based its decision.
    pub saw: Vec<String>,
    /// The change that the action makes to an object, as lines of YAML. Each line begins with `+`,
    /// `-` or a space.
    pub diff: Vec<String>,
    /// A sentence that explains the rule by which the component decided on this action.
    pub rule: String,
    /// The path of the Skiff source file that contains the function named in the field `function`.
    pub file: String,
    /// The name of the function in Skiff's source code that made the decision shown in this step,
    /// such as the decision to create a pod.
    pub function: String,
    /// Whether this step has finished. It remains false if the controller, scheduler or agent that
    /// takes the step never reports its end.
    pub finished: bool,
    /// The error message, if the action failed.
    pub error: Option<String>,
}

/// The progress of a paused lab cluster that the user runs one action at a time: the actions that
/// ran recently, and those that come next.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Progress {
    /// A token that changes whenever any other field changes. Clients use it to wait for the next
    /// change.
    pub version: String,
    /// The groups of components that are paused: any of `controllers`, `scheduler` and `agents`
    /// (see [`PARTS`]).
    pub paused: Vec<String>,
    /// The most recent actions that the user has allowed the paused components to take, oldest
    /// first.
    pub taken: Vec<Step>,
    /// The first few actions that the paused components are waiting to take, in the order in which
    /// they will run.
    pub next: Vec<Step>,
    /// The total number of actions that the paused components are waiting to take.
    pub waiting: usize,
}
