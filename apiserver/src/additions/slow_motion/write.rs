//! Describes an API write of a paused component. In slow motion, the user runs such writes one by
//! one. The description shows which component writes, what the write does, and which objects led to
//! the write.

use serde_json::Value;
use skiff_api::untyped::{items, text};
use skiff_diagnosis::slow::{AGENTS, ObjectName, SCHEDULER, Step, seen, sources};
use skiff_store::KeyRange;

use super::CurrentPass;
use crate::request::info::RequestInfo;
use crate::request::user::UserInfo;
use crate::stored::Objects;
use crate::stored::object_keys;

/// A write request that must wait, because the user has paused its sender to watch the cluster in
/// slow motion. The sender is the scheduler, a controller or an agent.
pub(super) struct DelayedWrite<'a> {
    pub(super) part: &'static str,
    pub(super) info: &'a RequestInfo,
    /// The body of the request, parsed as JSON.
    pub(super) body: Value,
    user: &'a UserInfo,
    objects: &'a Objects,
}

/// Returns the text "agent of NODE" for the user of a node, or `None` for any other user.
pub(super) fn agent_display_name(user: &UserInfo) -> Option<String> {
    user.name.strip_prefix("system:node:").map(|node| format!("agent of {node}"))
}

impl<'a> DelayedWrite<'a> {
    pub(super) fn new(
        part: &'static str,
        user: &'a UserInfo,
        info: &'a RequestInfo,
        body: &[u8],
        objects: &'a Objects,
    ) -> Self {
        Self { part, info, body: serde_json::from_slice(body).unwrap_or_default(), user, objects }
    }

    /// Describes this write for the user, while the write still waits for the user's permission to
    /// run. `result` is the response to the write's dry run.
    pub(super) fn describe_write_for_user(
        &self,
        current_pass: CurrentPass,
        result: &Value,
    ) -> Step {
        let target = self.stored_target_object();
        let mut saw = Vec::from_iter(target.iter().map(seen::summary));
        let (name, actor) = match (self.part, current_pass()) {
            (SCHEDULER, _) => (SCHEDULER, SCHEDULER.into()),
            (AGENTS, _) => {
                saw.extend(seen::containers(&self.body["status"]));
                match agent_display_name(self.user) {
                    Some(agent_name) => ("agent", agent_name),
                    None => ("hollow", "hollow node".into()),
                }
            }
            (_, Some((controller, key, notes))) => {
                // Describe the objects that led the controller to this write. One run of the
                // controller's reconcile function reads its objects only once. So the description
                // is made at the run's first write, and reused for its later writes.
                let inputs =
                    notes.get_or_init(|| self.describe_reconciled_objects(controller, &key));
                if inputs.is_empty() {
                    saw.extend(target.iter().flat_map(|target| self.describe_owners(target)));
                } else {
                    saw.clone_from(inputs);
                }
                (controller, format!("{controller} controller"))
            }
            (_, None) => ("", "a controller".into()),
        };
        if saw.is_empty() && self.info.verb != "deletecollection" {
            saw.push(format!("there is no {}", self.created_object_name(result)));
        }
        let part = self.part.into();
        let action = self.describe_action(target.as_ref(), result);
        Step {
            part,
            actor,
            action,
            object: target.as_ref().and_then(ObjectName::of),
            saw,
            ..sources::decided_by(name, &self.verb_and_resource_text())
        }
    }

    /// Returns the store keys that the write may change.
    pub(super) fn affected_keys(&self) -> KeyRange {
        let RequestInfo { api_group, resource, name, .. } = self.info;
        if self.info.verb == "deletecollection" {
            return object_keys::range(api_group, resource, self.object_namespace());
        }
        KeyRange::one(&object_keys::object(api_group, resource, self.object_namespace(), name))
    }

    pub(super) fn creates_object(&self) -> bool {
        self.info.verb == "create" && self.info.subresource.is_empty()
    }

    /// Whether this write is part of a preemption, in which the scheduler marks or deletes a victim
    /// pod.
    pub(super) fn is_preemption(&self) -> bool {
        let marks_victim = self.body["status"]["conditions"][0]["type"] == "DisruptionTarget";
        self.part == SCHEDULER && (marks_victim || self.info.verb == "delete")
    }

    /// Whether the `result` of a dry run shows that the write has no effect.
    pub(super) fn changes_nothing(&self, result: &Value) -> bool {
        match self.info.verb {
            "update" | "patch" => self.stored_target_object().as_ref() == Some(result),
            "deletecollection" => {
                self.objects.store().snapshot().range(&self.affected_keys()).next().is_none()
            }
            _ => false,
        }
    }

    fn sets_annotations(&self) -> bool {
        self.body["metadata"]["annotations"].is_object()
    }

    /// Returns the namespace of the written object. It is empty for a Namespace object, although
    /// the request's path gives the object's name as a namespace too.
    fn object_namespace(&self) -> &str {
        if self.info.resource == "namespaces" { "" } else { &self.info.namespace }
    }

    fn stored_target_object(&self) -> Option<Value> {
        let RequestInfo { api_group, resource, name, .. } = self.info;
        self.objects.get(api_group, resource, self.object_namespace(), name)
    }

    /// Returns the display name of the object that this create request would create. `result` is
    /// the response to the request's dry run.
    ///
    /// The name is taken from `result` if possible, because the request's body may lack the kind
    /// and the namespace. However, a generated name in `result` is not used, because the real
    /// request will generate a different name.
    fn created_object_name(&self, result: &Value) -> String {
        let name = &self.body["metadata"]["name"];
        let is_final = name.is_string() && *name == result["metadata"]["name"];
        seen::name(if is_final { result } else { &self.body })
    }

    /// Returns the verb and the resource of this API write, such as `create pods`. The module
    /// [`sources`] uses this text to look up the source code that decides on such a write.
    fn verb_and_resource_text(&self) -> String {
        let RequestInfo { verb, resource, subresource, .. } = self.info;
        let verb = match *verb {
            _ if self.is_preemption() => "preempt",
            "patch" if self.body["metadata"].get("ownerReferences").is_some() => "adopt",
            "patch" if self.sets_annotations() => "annotate",
            verb => verb,
        };
        format!("{verb} {resource}/{subresource}").trim_end_matches('/').to_owned()
    }

    fn describe_action(&self, target: Option<&Value>, result: &Value) -> String {
        let RequestInfo { verb, resource, subresource, namespace, .. } = self.info;
        if *verb == "deletecollection" {
            return format!("deletes the {resource} of Namespace {namespace}");
        }
        let Some(target) = target else {
            return format!("creates {}", self.created_object_name(result));
        };
        let name = seen::name(target);
        let replicas = [target, result].map(|object| object["spec"]["replicas"].as_i64());
        match (*verb, subresource.as_str(), replicas) {
            ("delete", ..) => format!("deletes {name}"),
            (_, "binding", _) => format!("binds {name} to {}", text(&self.body["target"]["name"])),
            ("patch", "status", _) if self.sets_annotations() => format!("annotates {name}"),
            (_, "status", _) => format!("reports the status of {name}"),
            (.., [Some(old), Some(new)]) if old != new => {
                format!("scales {name} from {old} to {new}")
            }
            _ => format!("changes {name}"),
        }
    }

    /// Describes the object that a controller is reconciling, together with its dependent objects.
    /// `key` is the object's key in the controller's work queue. Returns no lines if `key` refers
    /// to no object.
    fn describe_reconciled_objects(&self, controller: &str, key: &str) -> Vec<String> {
        let describe = |[group, resource, namespace, name]: [&str; 4]| {
            let subject = self.objects.get(group, resource, namespace, name)?;
            let list = |group: &str, resource: &str| self.objects.list(group, resource, namespace);
            let mut lines = seen::with_dependents(&subject, list);
            let node = self.objects.get("", "nodes", "", text(&subject["spec"]["nodeName"]));
            lines.extend(node.iter().map(seen::summary));
            if resource == "nodes"
                && let Some(lease) =
                    self.objects.get("coordination.k8s.io", "leases", "kube-node-lease", name)
            {
                lines.push(format!("its last heartbeat: {}", text(&lease["spec"]["renewTime"])));
            }
            Some(lines)
        };
        sources::subjects(controller, key).into_iter().find_map(describe).unwrap_or_default()
    }

    /// Describes the owners of an object. An owner of a built-in kind is looked up in the store, so
    /// that its state can be shown.
    fn describe_owners(&self, object: &Value) -> Vec<String> {
        let describe = |owner: &Value| {
            let [version, kind, name] = ["apiVersion", "kind", "name"].map(|key| text(&owner[key]));
            let group = version.rsplit_once('/').map_or("", |(group, _)| group);
            let mut kinds = skiff_api::catalogue::all();
            let Some(resource) =
                kinds.find(|candidate| candidate.group == group && candidate.kind == kind)
            else {
                return format!("its owner is {kind} {name}");
            };
            let namespace = if resource.namespaced { self.object_namespace() } else { "" };
            let stored_owner = self.objects.get(group, resource.plural, namespace, name);
            match stored_owner
                .filter(|stored_owner| stored_owner["metadata"]["uid"] == owner["uid"])
            {
                Some(stored_owner) => format!("its owner is {}", seen::summary(&stored_owner)),
                None => format!("its owner {kind} {name} is gone"),
            }
        };
        items(&object["metadata"]["ownerReferences"]).iter().map(describe).collect()
    }
}
