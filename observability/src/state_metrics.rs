//! Metrics about objects, under the names of kube-state-metrics.

use std::collections::BTreeMap;
use std::fmt::Display;

use skiff_api::quantity::Quantity;
use skiff_metrics::{Family, Labels};

use crate::kind::Kind;
use crate::object::{Object, Strings};

/// The kinds that have metrics.
pub const KINDS: [Kind; 9] = [
    Kind::Pod,
    Kind::Node,
    Kind::Service,
    Kind::Deployment,
    Kind::ReplicaSet,
    Kind::StatefulSet,
    Kind::DaemonSet,
    Kind::Job,
    Kind::CronJob,
];

/// Collects the samples of objects.
#[derive(Default)]
pub struct Page {
    families: BTreeMap<String, Family>,
    /// The current object's kind in lower case, and the labels that identify it.
    kind: String,
    identity: Vec<(String, String)>,
}

impl Page {
    /// Adds the samples of one object.
    pub fn add(&mut self, kind: Kind, json: &[u8]) -> serde_json::Result<()> {
        let object = Object::parse(kind, json)?;
        let meta = &object.metadata;
        self.kind = kind.name().to_lowercase();
        // Prometheus uses the label `job` itself.
        let name_label = if kind == Kind::Job { "job_name" } else { &self.kind };
        self.identity = vec![(name_label.into(), meta.name.clone())];
        if kind != Kind::Node {
            self.identity.push(("namespace".into(), meta.namespace.clone()));
        }
        if kind == Kind::Pod {
            self.identity.push(("uid".into(), meta.uid.clone()));
        }
        self.sample("created", &[], &meta.creation_timestamp.unwrap_or_default().as_second());
        if matches!(kind, Kind::Pod | Kind::ReplicaSet | Kind::Job) {
            let (kind, name, controls) = object
                .controller()
                .map_or(("", "", ""), |owner| (&owner.kind, &owner.name, "true"));
            self.sample(
                "owner",
                &[("owner_kind", kind), ("owner_name", name), ("owner_is_controller", controls)],
                &1,
            );
        }
        match kind {
            Kind::Pod => self.pod(&object),
            Kind::Node => self.node(&object),
            Kind::Service => {
                self.sample("info", &[("cluster_ip", object.cluster_ip().unwrap_or("None"))], &1)
            }
            _ => self.workload(&object),
        }
        Ok(())
    }

    /// All samples in Prometheus' text format.
    pub fn finish(self) -> String {
        skiff_metrics::page(self.families.into_values())
    }

    fn pod(&mut self, pod: &Object) {
        let status = &pod.status;
        let node = ("node", pod.spec.node_name.as_str());
        let (kind, name) = pod.controller().map_or(("", ""), |owner| (&owner.kind, &owner.name));
        let host_network = pod.spec.host_network.to_string();
        let info = [
            node,
            ("pod_ip", &status.pod_ip),
            ("host_ip", &status.host_ip),
            ("host_network", &host_network),
            ("created_by_kind", kind),
            ("created_by_name", name),
        ];
        self.sample("info", &info, &1);
        for phase in ["Pending", "Running", "Succeeded", "Failed", "Unknown"] {
            self.flag("status_phase", &[("phase", phase)], status.phase == phase);
        }
        self.condition("status_ready", pod, "Ready");
        self.condition("status_scheduled", pod, "PodScheduled");
        for one in &pod.spec.containers {
            let container = ("container", one.name.as_str());
            self.sample("container_info", &[container, ("image", &one.image)], &1);
            self.resources(
                "container_resource_requests",
                &[container, node],
                &one.resources.requests,
            );
            self.resources("container_resource_limits", &[container, node], &one.resources.limits);
        }
        for one in &status.container_statuses {
            let container = ("container", one.name.as_str());
            let state = &one.state;
            self.sample("container_status_restarts_total", &[container], &one.restart_count);
            self.flag("container_status_ready", &[container], one.ready);
            for (name, state) in [
                ("running", &state.running),
                ("waiting", &state.waiting),
                ("terminated", &state.terminated),
            ] {
                self.flag(&format!("container_status_{name}"), &[container], state.is_some());
            }
            for (name, state) in [
                ("waiting", &state.waiting),
                ("terminated", &state.terminated),
                ("last_terminated", &one.last_state.terminated),
            ] {
                if let Some(state) = state {
                    self.sample(
                        &format!("container_status_{name}_reason"),
                        &[container, ("reason", &state.reason)],
                        &1,
                    );
                }
            }
        }
    }

    fn node(&mut self, node: &Object) {
        self.sample("info", &[], &1);
        self.flag("spec_unschedulable", &[], node.spec.unschedulable);
        self.resources("status_capacity", &[], &node.status.capacity);
        self.resources("status_allocatable", &[], &node.status.allocatable);
        self.conditions(node);
    }

    fn workload(&mut self, object: &Object) {
        let status = &object.status;
        let desired = object.spec.replicas.unwrap_or(1);
        let numbers: &[(&str, i64)] = match object.kind {
            Kind::Deployment => &[
                ("spec_replicas", desired),
                ("status_replicas", status.replicas),
                ("status_replicas_ready", status.ready_replicas),
                ("status_replicas_available", status.available_replicas),
                (
                    "status_replicas_unavailable",
                    desired.saturating_sub(status.available_replicas).max(0),
                ),
                ("status_replicas_updated", status.updated_replicas),
            ],
            Kind::StatefulSet => &[
                ("replicas", desired),
                ("status_replicas", status.replicas),
                ("status_replicas_ready", status.ready_replicas),
                ("status_replicas_updated", status.updated_replicas),
            ],
            Kind::ReplicaSet => &[
                ("spec_replicas", desired),
                ("status_replicas", status.replicas),
                ("status_ready_replicas", status.ready_replicas),
            ],
            Kind::DaemonSet => &[
                ("status_desired_number_scheduled", status.desired_number_scheduled),
                ("status_number_ready", status.number_ready),
            ],
            Kind::Job => {
                &[("status_succeeded", status.succeeded), ("status_failed", status.failed)]
            }
            _ => &[("spec_suspend", object.spec.suspend.into())],
        };
        numbers.iter().for_each(|(name, value)| self.sample(name, &[], value));
        if object.kind.group() == "apps" {
            self.sample("metadata_generation", &[], &object.metadata.generation);
            self.sample("status_observed_generation", &[], &status.observed_generation);
        }
        if object.kind == Kind::Deployment {
            self.conditions(object);
        } else if object.kind == Kind::Job {
            self.condition("complete", object, "Complete");
            self.condition("failed", object, "Failed");
        }
    }

    fn conditions(&mut self, object: &Object) {
        for one in &object.status.conditions {
            for status in ["true", "false", "unknown"] {
                self.flag(
                    "status_condition",
                    &[("condition", &one.r#type), ("status", status)],
                    one.status.eq_ignore_ascii_case(status),
                );
            }
        }
    }

    fn condition(&mut self, name: &str, object: &Object, condition: &str) {
        let Some(condition) = object.condition(condition) else { return };
        for status in ["true", "false", "unknown"] {
            self.flag(
                name,
                &[("condition", status)],
                condition.status.eq_ignore_ascii_case(status),
            );
        }
    }

    fn resources(&mut self, name: &str, labels: Labels<'_>, amounts: &Strings) {
        for (resource, amount) in amounts {
            let Ok(amount) = amount.parse::<Quantity>() else { continue };
            let unit = match resource.split('-').next() {
                Some("cpu") => "core",
                Some("memory" | "ephemeral" | "hugepages") => "byte",
                _ => "integer",
            };
            let resource = resource.replace(['-', '.', '/'], "_");
            self.sample(
                name,
                &[labels, &[("resource", &resource), ("unit", unit)]].concat(),
                &amount.as_f64(),
            );
        }
    }

    fn flag(&mut self, name: &str, labels: Labels<'_>, value: bool) {
        self.sample(name, labels, &u8::from(value));
    }

    fn sample(&mut self, name: &str, labels: Labels<'_>, value: &dyn Display) {
        let name = format!("kube_{}_{name}", self.kind);
        let family = self.families.entry(name).or_insert_with_key(|name| {
            let help =
                format!("From the API: {}.", name.trim_start_matches("kube_").replace('_', " "));
            if name.ends_with("_total") {
                Family::counter(name, &help)
            } else {
                Family::gauge(name, &help)
            }
        });
        let identity = self.identity.iter().map(|(label, value)| (&**label, &**value));
        family.add(&Vec::from_iter(identity.chain(labels.iter().copied())), value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantities_are_numbers_and_labels_are_escaped() {
        let pod =
            br#"{"metadata": {"name": "p", "namespace": "n", "uid": "u"}, "spec": {"containers":
            [{"name": "c", "image": "a\"\nb", "resources": {"limits": {"cpu": "250m"}}}]}}"#;
        let mut page = Page::default();
        page.add(Kind::Pod, pod).unwrap();
        let text = page.finish();
        assert!(
            text.contains(r#"{pod="p",namespace="n",uid="u",container="c",image="a\"\nb"} 1"#),
            "{text}"
        );
        assert!(text.contains(r#"resource="cpu",unit="core"} 0.25"#), "{text}");
    }
}
