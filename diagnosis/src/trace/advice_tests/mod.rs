//! Tests that advice names the wrong value and the right value. Each file has the table for one
//! area. The objects are written in YAML, as a user would write them.

mod containers;
mod lost_volumes;
mod permissions;
mod references;
mod scheduling;
mod storage;

use std::cell::Cell;

use serde_json::Value;

use super::{Answers, Scope, Step};
use crate::cluster::{Cluster, Key, Mark, Version};
use crate::kind::Kind;
use crate::reader::{ObjectReader, ResourceName};

/// The namespace of all namespaced objects in these tests.
const NAMESPACE: &str = "n";

thread_local! {
    /// The number of lists that the current test has read through a `FakeReader`.
    static LIST_COUNT: Cell<usize> = const { Cell::new(0) };
}

/// Supplies a fixed list of objects, except the resources that the user may not list.
struct FakeReader {
    objects: Vec<Value>,
    hidden_resources: &'static [&'static str],
}

impl FakeReader {
    fn visible_objects(&self, resource: ResourceName, namespace: &str) -> Option<Vec<Value>> {
        let has_resource = |object: &&Value| {
            let kind = object["kind"].as_str().unwrap().to_lowercase();
            matches!(resource.plural.strip_prefix(&kind), Some("s" | "es"))
        };
        let objects = self.objects.iter().filter(has_resource).cloned().collect();
        self.may_list(resource, namespace).then_some(objects)
    }
}

impl ObjectReader for FakeReader {
    fn may_list(&self, resource: ResourceName, _namespace: &str) -> bool {
        !self.hidden_resources.contains(&resource.plural)
    }

    fn get(&self, resource: ResourceName, namespace: &str, name: &str) -> Option<Value> {
        let objects = self.visible_objects(resource, namespace)?;
        objects.into_iter().find(|object| object["metadata"]["name"] == name)
    }

    fn list(&self, resource: ResourceName, namespace: &str) -> Option<Vec<Value>> {
        LIST_COUNT.set(LIST_COUNT.get() + 1);
        self.visible_objects(resource, namespace)
    }
}

/// Returns a cluster with the objects in the YAML list `manifests`, as a user sees it who may not
/// list the `hidden_resources`. An object may have its name in the field `name`.
fn cluster_of(manifests: &str, hidden_resources: &'static [&'static str]) -> Cluster {
    let list = skiff_text::yaml::read(manifests).expect(manifests);
    let mut objects = list.as_array().unwrap().clone();
    let mut visible_kinds = Kind::ALL.to_vec();
    visible_kinds.retain(|kind| !hidden_resources.contains(&kind.plural()));
    let mut cluster = Cluster::of(&visible_kinds);

    for object in &mut objects {
        let name = object["name"].as_str().unwrap().to_owned();
        let kind = Kind::named(object["kind"].as_str().unwrap());
        let namespace = if kind == Some(Kind::Node) { "" } else { NAMESPACE };
        object["metadata"]["name"] = name.as_str().into();
        object["metadata"]["uid"] = name.as_str().into();
        object["metadata"]["namespace"] = namespace.into();

        if let Some(kind) = kind.filter(|kind| visible_kinds.contains(kind)) {
            let json = object.to_string();
            let mark = Mark { revision: 1, time: None, request: None };
            let version = Version { json: json.as_bytes(), created: mark.clone(), modified: mark };
            cluster.put(&Key::new(kind, namespace, &name), version).unwrap();
        }
    }
    cluster.set_reader(Box::new(FakeReader { objects, hidden_resources }));
    cluster
}

/// Traces an object, and returns the last step, which has the cause of a failure.
fn last_step(cluster: &Cluster, kind: Kind, name: &str, answers: &Answers) -> Step {
    let scope = Scope::of(cluster, &Key::new(kind, NAMESPACE, name), 1).unwrap();
    scope.trace(answers).steps.pop().unwrap()
}

/// Returns answers in which the container `c` of the pod `p` has printed `log`.
fn answers_with_log(log: &str) -> Answers {
    let logs = [(("p".into(), "c".into()), log.into())].into();
    Answers { logs, ..Answers::default() }
}

#[track_caller]
fn assert_advice(step: &Step, expected: &str) {
    let advice = step.advice.as_deref().unwrap_or_default();
    assert!(advice.contains(expected), "expected {expected:?} in {step:#?}");
}

#[track_caller]
fn assert_no_advice(step: &Step, unwanted: &str) {
    let advice = step.advice.as_deref().unwrap_or_default();
    assert!(!advice.contains(unwanted), "did not expect {unwanted:?} in {step:#?}");
}
