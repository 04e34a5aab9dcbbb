//! Computes Prometheus metrics about the state of objects. The metrics have the same names as in
//! kube-state-metrics.

use std::collections::BTreeMap;
use std::fmt::Display;

use skiff_api::quantity::Quantity;
use skiff_util::metrics::{Family, Labels};

use crate::kind::Kind;
use crate::object::{Object, StringMap};

/// The kinds of objects that have state metrics.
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

/// Collects the metric samples of objects, and renders them as one page for Prometheus.
#[derive(Default)]
pub struct Page {
    families: BTreeMap<String, Family>,
    /// The kind of the object that is being added, in lower case.
    current_kind: String,
    /// The Prometheus labels that identify the object that is being added.
    identifying_labels: Vec<(String, String)>,
}

impl Page {
    /// Parses one API object from `json`, and adds the Prometheus samples for that object to the
    /// collected metrics.
    pub fn add(&mut self, kind: Kind, json: &[u8]) -> serde_json::Result<()> {
        let object = Object::parse(kind, json)?;
        let meta = &object.metadata;
        self.current_kind = kind.name().to_lowercase();
        // Prometheus reserves the label `job`, so the name of a Job goes into the label `job_name`.
        let name_label = if kind == Kind::Job { "job_name" } else { &self.current_kind };
        self.identifying_labels = vec![(name_label.into(), meta.name.clone())];
        if kind != Kind::Node {
            self.identifying_labels.push(("namespace".into(), meta.namespace.clone()));
        }
        if kind == Kind::Pod {
            self.identifying_labels.push(("uid".into(), meta.uid.clone()));
        }
        self.add_sample("created", &[], &meta.creation_timestamp.unwrap_or_default().as_second());
        if matches!(kind, Kind::Pod | Kind::ReplicaSet | Kind::Job) {
            let (kind, name, is_controller) = object
                .controller_reference()
                .map_or(("", "", ""), |owner| (&owner.kind, &owner.name, "true"));
            self.add_sample(
                "owner",
                &[
                    ("owner_kind", kind),
                    ("owner_name", name),
                    ("owner_is_controller", is_controller),
                ],
                &1,
            );
        }
        match kind {
            Kind::Pod => self.add_pod_samples(&object),
            Kind::Node => self.add_node_samples(&object),
            Kind::Service => self.add_sample(
                "info",
                &[("cluster_ip", object.cluster_ip().unwrap_or("None"))],
                &1,
            ),
            _ => self.add_workload_samples(&object),
        }
        Ok(())
    }

    /// Returns all collected samples in Prometheus' text format.
    pub fn finish(self) -> String {
        skiff_util::metrics::page(self.families.into_values())
    }

    fn add_pod_samples(&mut self, pod: &Object) {
        let status = &pod.status;
        let node = ("node", pod.spec.node_name.as_str());
        let (kind, name) =
            pod.controller_reference().map_or(("", ""), |owner| (&owner.kind, &owner.name));
        let host_network = pod.spec.host_network.to_string();
        let info = [
            node,
            ("pod_ip", &status.pod_ip),
            ("host_ip", &status.host_ip),
            ("host_network", &host_network),
            ("created_by_kind", kind),
            ("created_by_name", name),
        ];
        self.add_sample("info", &info, &1);
        for phase in ["Pending", "Running", "Succeeded", "Failed", "Unknown"] {
            self.add_boolean_sample("status_phase", &[("phase", phase)], status.phase == phase);
        }
        self.add_condition_samples("status_ready", pod, "Ready");
        self.add_condition_samples("status_scheduled", pod, "PodScheduled");
        for spec in &pod.spec.containers {
            let container = ("container", spec.name.as_str());
            self.add_sample("container_info", &[container, ("image", &spec.image)], &1);
            self.add_resource_samples(
                "container_resource_requests",
                &[container, node],
                &spec.resources.requests,
            );
            self.add_resource_samples(
                "container_resource_limits",
                &[container, node],
                &spec.resources.limits,
            );
        }
        for container_status in &status.container_statuses {
            let container = ("container", container_status.name.as_str());
            let state = &container_status.state;
            self.add_sample(
                "container_status_restarts_total",
                &[container],
                &container_status.restart_count,
            );
            self.add_boolean_sample("container_status_ready", &[container], container_status.ready);
            for (name, state) in [
                ("running", &state.running),
                ("waiting", &state.waiting),
                ("terminated", &state.terminated),
            ] {
                self.add_boolean_sample(
                    &format!("container_status_{name}"),
                    &[container],
                    state.is_some(),
                );
            }
            for (name, state) in [
                ("waiting", &state.waiting),
                ("terminated", &state.terminated),
                ("last_terminated", &container_status.last_state.terminated),
            ] {
                if let Some(state) = state {
                    self.add_sample(
                        &format!("container_status_{name}_reason"),
                        &[container, ("reason", &state.reason)],
                        &1,
                    );
                }
            }
        }
    }

    fn add_node_samples(&mut self, node: &Object) {
        self.add_sample("info", &[], &1);
        self.add_boolean_sample("spec_unschedulable", &[], node.spec.unschedulable);
        self.add_resource_samples("status_capacity", &[], &node.status.capacity);
        self.add_resource_samples("status_allocatable", &[], &node.status.allocatable);
        self.add_all_condition_samples(node);
    }

    fn add_workload_samples(&mut self, object: &Object) {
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
        numbers.iter().for_each(|(name, value)| self.add_sample(name, &[], value));
        if object.kind.group() == "apps" {
            self.add_sample("metadata_generation", &[], &object.metadata.generation);
            self.add_sample("status_observed_generation", &[], &status.observed_generation);
        }
        if object.kind == Kind::Deployment {
            self.add_all_condition_samples(object);
        } else if object.kind == Kind::Job {
            self.add_condition_samples("complete", object, "Complete");
            self.add_condition_samples("failed", object, "Failed");
        }
    }

    fn add_all_condition_samples(&mut self, object: &Object) {
        for condition in &object.status.conditions {
            for status in ["true", "false", "unknown"] {
                self.add_boolean_sample(
                    "status_condition",
                    &[("condition", &condition.r#type), ("status", status)],
                    condition.status.eq_ignore_ascii_case(status),
                );
            }
        }
    }

    fn add_condition_samples(&mut self, name: &str, object: &Object, condition: &str) {
        let Some(condition) = object.condition(condition) else { return };
        for status in ["true", "false", "unknown"] {
            self.add_boolean_sample(
                name,
                &[("condition", status)],
                condition.status.eq_ignore_ascii_case(status),
            );
        }
    }

    fn add_resource_samples(&mut self, name: &str, labels: Labels<'_>, amounts: &StringMap) {
        for (resource, amount) in amounts {
            let Ok(amount) = amount.parse::<Quantity>() else { continue };
            let unit = match resource.split('-').next() {
                Some("cpu") => "core",
                Some("memory" | "ephemeral" | "hugepages") => "byte",
                _ => "integer",
            };
            let resource = resource.replace(['-', '.', '/'], "_");
            self.add_sample(
                name,
                &[labels, &[("resource", &resource), ("unit", unit)]].concat(),
                &amount.as_f64(),
            );
        }
    }

    fn add_boolean_sample(&mut self, name: &str, labels: Labels<'_>, value: bool) {
        self.add_sample(name, labels, &u8::from(value));
    }

    fn add_sample(&mut self, name: &str, labels: Labels<'_>, value: &dyn Display) {
        let name = format!("kube_{}_{name}", self.current_kind);
        let family = self.families.entry(name).or_insert_with_key(|name| {
            let help =
                format!("From the API: {}.", name.trim_start_matches("kube_").replace('_', " "));
            if name.ends_with("_total") {
                Family::counter(name, &help)
            } else {
                Family::gauge(name, &help)
            }
        });
        let identity = self.identifying_labels.iter().map(|(label, value)| (&**label, &**value));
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
