//! Data types for "slow motion", a learning mode. In this mode, a lab cluster is paused, and the
//! user lets it run one step at a time.
//!
//! A step is one action of the scheduler, a controller or an agent. The module [`seen`] describes
//! the inputs of the action, [`diff`] describes what it writes, and [`sources`] finds the function
//! that decided on it. The API server delays the actions until the user releases them.

pub mod diff;
pub mod seen;
pub mod sources;

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The URL path that reports which components of a lab cluster are paused (see [`Mode`]). The API
/// server serves it. The paths for pausing the cluster and running it step by step begin with this
/// path.
pub const PATH: &str = "/skiff/slow";

/// The groups of components that a user can pause in a lab cluster, to watch their actions one at a
/// time.
pub const PARTS: [&str; 3] = [CONTROLLERS, SCHEDULER, AGENTS];
/// The name that a user gives to pause all controllers.
pub const CONTROLLERS: &str = "controllers";
/// The name that a user gives to pause the scheduler.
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

/// One action of the scheduler, a controller or an agent. It is shown to a user who runs a paused
/// lab cluster step by step.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Step {
    /// The number of this action, counted from 1. The count includes the actions that the user has
    /// let run since the cluster was paused. The number is 0 while the action still waits for the
    /// user's permission.
    pub number: usize,
    /// The group of the acting component: `controllers`, `scheduler` or `agents` (see [`PARTS`]).
    pub part: String,
    /// The component that takes the action, such as `replicaset controller`.
    pub actor: String,
    /// The description of the action, such as `creates Pod default/web-…`. Together, `actor` and
    /// `action` form a sentence.
    pub action: String,
    /// The object that the action changes. A new object is named only after it has been created,
    /// because the API server may generate its name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub object: Option<ObjectName>,
    /// Lines of text that describe the objects that the acting controller, scheduler or agent saw.
    /// It based its decision on these objects.
    pub saw: Vec<String>,
    /// The change that the action makes to an object, as lines of YAML. Each line begins with `+`,
    /// `-` or a space.
    pub diff: Vec<String>,
    /// A sentence that explains the rule behind the component's decision.
    pub rule: String,
    /// The path of the Skiff source file that contains the function named in the field `function`.
    pub file: String,
    /// The name of the function in Skiff's source code that made this step's decision, such as the
    /// decision to create a pod.
    pub function: String,
    /// Whether this step has finished. It remains false if the controller, scheduler or agent that
    /// takes the step never reports its end.
    pub finished: bool,
    /// The error message, if the action failed.
    pub error: Option<String>,
}

/// Identifies the object of a [`Step`], so that the dashboard can point to the object.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ObjectName {
    /// The object's kind, such as `ReplicaSet`.
    pub kind: String,
    /// The object's namespace. It is empty for a cluster-scoped object, such as a Node.
    pub namespace: String,
    /// The object's name.
    pub name: String,
}

impl ObjectName {
    /// Returns `None` if the JSON value has no kind or no name.
    pub fn of(object: &Value) -> Option<Self> {
        let text_at = |pointer: &str| object.pointer(pointer)?.as_str().map(str::to_owned);
        Some(Self {
            kind: text_at("/kind")?,
            namespace: text_at("/metadata/namespace").unwrap_or_default(),
            name: text_at("/metadata/name")?,
        })
    }
}

/// The progress of a paused lab cluster that the user runs one action at a time. It has the recent
/// actions and the next actions.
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
    /// The first few waiting actions of the paused components. They will run in this order.
    pub next: Vec<Step>,
    /// The total number of actions that the paused components are waiting to take.
    pub waiting: usize,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_an_object_with_a_name_is_identified() {
        let pod = json!({"kind": "Pod", "metadata": {"namespace": "shop", "name": "web"}});
        let node = json!({"kind": "Node", "metadata": {"name": "node-1"}});
        let unnamed = json!({"kind": "Pod", "metadata": {"generateName": "web-"}});
        let cases = [
            (pod, json!({"kind": "Pod", "namespace": "shop", "name": "web"})),
            (node, json!({"kind": "Node", "namespace": "", "name": "node-1"})),
            (unnamed, Value::Null),
        ];
        for (object, expected) in cases {
            assert_eq!(json!(ObjectName::of(&object)), expected, "{object}");
        }
    }
}
