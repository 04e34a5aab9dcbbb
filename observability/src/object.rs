//! The fields that this crate reads, in one type for all kinds.
//!
//! Parsing skips everything else, so objects are small. Of a Secret's values it keeps
//! only digests. Commands and variables may be confidential: a trace
//! examines them and never quotes them.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::LazyLock;

use jiff::Timestamp;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;
use skiff_api::conditions;

use crate::digest::Digest;
use crate::kind::Kind;
use crate::marks::ObjectHistory;

/// Declares parts of objects. Fields have their names in the API and may be absent.
macro_rules! parts {
    ($($name:ident { $($(#[$attribute:meta])* $field:ident: $type:ty,)* })*) => {$(
        #[derive(Default, Deserialize)]
        #[serde(default, rename_all = "camelCase")]
        pub(crate) struct $name { $($(#[$attribute])* pub(crate) $field: $type,)* }
    )*};
}

pub(crate) type StringMap = BTreeMap<String, String>;

parts! {
    Object {
        #[serde(skip)] kind: Kind,
        #[serde(skip)] marks: ObjectHistory,
        metadata: Metadata,
        spec: Large<Spec>,
        status: Large<Status>,
        // EndpointSlices
        endpoints: Option<Vec<Endpoint>>,
        ports: Option<Vec<Port>>,
        // Ingresses: all annotations
        #[serde(skip)] options: StringMap,
        // ConfigMaps and Secrets
        data: BTreeMap<String, Digest>,
        binary_data: BTreeMap<String, Digest>,
        // Events
        involved_object: Large<Reference>,
        last_timestamp: OptionalTime,
        r#type: String,
        reason: String,
        message: String,
    }
    Metadata {
        name: String,
        namespace: String,
        uid: String,
        generation: i64,
        labels: StringMap,
        annotations: Annotations,
        owner_references: Vec<Reference>,
        creation_timestamp: OptionalTime,
        deletion_timestamp: OptionalTime,
        finalizers: Vec<String>,
        managed_fields: Vec<Manager>,
    }
    Manager {
        time: OptionalTime,
        fields_v1: ManagedFields,
    }
    ManagedFields {
        #[serde(rename = "f:data")] data: Option<IgnoredAny>,
    }
    Annotations {
        #[serde(rename = "deployment.kubernetes.io/revision")] revision: String,
        #[serde(rename = "kubernetes.io/ingress.class")] ingress_class: Option<String>,
    }
    Reference {
        kind: String,
        name: String,
        uid: String,
        field_path: String,
        controller: bool,
    }
    Spec {
        // Workloads
        replicas: Option<i64>,
        completions: Option<i64>,
        paused: bool,
        suspend: bool,
        schedule: String,
        template: Template,
        concurrency_policy: String,
        service_name: String,
        parallelism: Option<i64>,
        update_strategy: Value,
        time_zone: String,
        // Claims
        volume_name: String,
        // Autoscalers
        scale_target_ref: Reference,
        metrics: Value,
        // Pods
        node_name: String,
        host_network: bool,
        dns_policy: String,
        restart_policy: String,
        resources: Resources,
        service_account_name: String,
        automount_service_account_token: Option<bool>,
        image_pull_secrets: Vec<Reference>,
        security_context: Security,
        volumes: Vec<Volume>,
        host_aliases: Vec<IgnoredAny>,
        dns_config: Option<IgnoredAny>,
        init_containers: Vec<Container>,
        containers: Vec<Container>,
        // Services
        r#type: String,
        selector: Value,
        #[serde(rename = "clusterIPs")] cluster_ips: Vec<String>,
        #[serde(rename = "externalIPs")] external_ips: Vec<String>,
        ports: Vec<Port>,
        external_name: String,
        load_balancer_class: String,
        internal_traffic_policy: String,
        external_traffic_policy: String,
        // Gateways
        gateway_class_name: String,
        listeners: Value,
        // Routes
        tls: Value,
        rules: Value,
        hostnames: Value,
        default_backend: Value,
        ingress_class_name: Option<String>,
        parent_refs: Value,
        // NetworkPolicies
        pod_selector: Value,
        policy_types: Vec<String>,
        ingress: Vec<Value>,
        egress: Vec<Value>,
        // The mesh's policies and VirtualServices
        target_refs: Value,
        scale_to_zero: Value,
        #[serde(rename = "mutualTLS")] mutual_tls: Value,
        mtls: Value,
        authorization: Option<IgnoredAny>,
        hosts: Value,
        gateways: Value,
        // Nodes
        unschedulable: bool,
        taints: Value,
    }
    Template {
        metadata: TemplateMetadata,
    }
    TemplateMetadata {
        labels: StringMap,
    }
    Container {
        name: String,
        image: String,
        restart_policy: String,
        ports: Vec<Port>,
        resources: Resources,
        startup_probe: Option<Probe>,
        readiness_probe: Option<Probe>,
        liveness_probe: Option<Probe>,
        image_pull_policy: String,
        command: Vec<String>,
        args: Vec<String>,
        env: Vec<Variable>,
        env_from: Vec<Sources>,
        volume_mounts: Vec<Mount>,
        volume_devices: Vec<Mount>,
        security_context: Security,
    }
    Variable {
        name: String,
        value: String,
        value_from: Sources,
    }
    Sources {
        prefix: String,
        #[serde(alias = "configMapRef", alias = "configMapKeyRef")] config_map: Option<Box<Source>>,
        #[serde(alias = "secretRef", alias = "secretKeyRef")] secret: Option<Box<Source>>,
    }
    Source {
        #[serde(alias = "secretName", alias = "claimName")] name: String,
        key: String,
        items: Vec<Source>,
        optional: bool,
    }
    Volume {
        name: String,
        config_map: Option<Box<Source>>,
        secret: Option<Box<Source>>,
        persistent_volume_claim: Option<Box<Source>>,
        projected: Projection,
    }
    Projection {
        sources: Vec<Sources>,
    }
    Mount {
        name: String,
        mount_path: String,
        sub_path: String,
        read_only: bool,
    }
    Security {
        run_as_user: Option<i64>,
        read_only_root_filesystem: bool,
    }
    Resources {
        requests: StringMap,
        limits: StringMap,
    }
    Probe {
        http_get: Option<ProbeTarget>,
        tcp_socket: Option<ProbeTarget>,
        grpc: Option<ProbeTarget>,
        timeout_seconds: i64,
        initial_delay_seconds: i64,
        period_seconds: i64,
    }
    ProbeTarget {
        port: Value,
        path: String,
        host: String,
        scheme: String,
    }
    Port {
        name: String,
        port: i64,
        node_port: i64,
        container_port: i64,
        target_port: Value,
        protocol: String,
    }
    Status {
        conditions: Vec<Condition>,
        // Workloads
        observed_generation: i64,
        replicas: i64,
        ready_replicas: i64,
        available_replicas: i64,
        updated_replicas: i64,
        desired_number_scheduled: i64,
        number_ready: i64,
        succeeded: i64,
        failed: i64,
        update_revision: String,
        current_number_scheduled: i64,
        updated_number_scheduled: i64,
        // Disruption budgets
        expected_pods: i64,
        desired_healthy: i64,
        // Pods
        phase: String,
        reason: String,
        message: String,
        #[serde(rename = "podIP")] pod_ip: String,
        #[serde(rename = "podIPs")] pod_ips: Vec<PodIp>,
        #[serde(rename = "hostIP")] host_ip: String,
        init_container_statuses: Vec<ContainerStatus>,
        container_statuses: Vec<ContainerStatus>,
        // Services
        load_balancer: Value,
        // Routes
        parents: Vec<Parent>,
        // Gateways
        listeners: Vec<Listener>,
        // Nodes
        addresses: Value,
        capacity: StringMap,
        allocatable: StringMap,
    }
    PodIp {
        ip: String,
    }
    Listener {
        name: String,
        conditions: Vec<Condition>,
    }
    Parent {
        controller_name: String,
        conditions: Vec<Condition>,
    }
    Condition {
        r#type: String,
        status: String,
        reason: String,
        message: String,
        last_transition_time: OptionalTime,
    }
    ContainerStatus {
        name: String,
        ready: bool,
        started: bool,
        restart_count: i64,
        state: ContainerState,
        last_state: ContainerState,
    }
    ContainerState {
        waiting: Option<StateDetails>,
        running: Option<StateDetails>,
        terminated: Option<StateDetails>,
    }
    StateDetails {
        reason: String,
        message: String,
        exit_code: i64,
        started_at: OptionalTime,
        finished_at: OptionalTime,
    }
    Endpoint {
        addresses: Vec<String>,
        conditions: EndpointConditions,
        target_ref: Reference,
    }
    EndpointConditions {
        ready: Option<bool>,
    }
}

type OptionalTime = Option<Timestamp>;

/// A large part that many kinds lack. If it is absent, it takes no memory and reads as empty.
#[derive(Default, Deserialize)]
#[serde(transparent)]
pub(crate) struct Large<T>(Option<Box<T>>);

macro_rules! large_parts {
    ($($name:ident),*) => {$(
        impl Deref for Large<$name> {
            type Target = $name;

            fn deref(&self) -> &$name {
                static EMPTY: LazyLock<$name> = LazyLock::new($name::default);
                self.0.as_deref().unwrap_or_else(|| &EMPTY)
            }
        }
    )*};
}

large_parts!(Spec, Status, Reference);

impl conditions::Condition for Condition {
    fn type_(&self) -> &str {
        &self.r#type
    }

    fn status(&self) -> &str {
        &self.status
    }
}

impl Port {
    pub(crate) fn protocol(&self) -> &str {
        if self.protocol.is_empty() { "TCP" } else { &self.protocol }
    }
}

impl Object {
    pub(crate) fn parse(kind: Kind, json: &[u8]) -> serde_json::Result<Self> {
        let mut ingress_annotations = StringMap::new();
        if kind == Kind::Ingress {
            let whole: Value = serde_json::from_slice(json)?;
            ingress_annotations =
                StringMap::deserialize(&whole["metadata"]["annotations"]).unwrap_or_default();
        }
        let mut object =
            Self { kind, options: ingress_annotations, ..serde_json::from_slice(json)? };
        if kind == Kind::Secret {
            object.data.values_mut().for_each(|value| value.text = String::new());
        }
        if kind == Kind::Namespace {
            // Each observer has all of them, and reads only their names and labels.
            (object.spec, object.status) = Default::default();
        }
        // A list has room for four of these large items, and most pods have one.
        object.spec.0.iter_mut().for_each(|spec| spec.containers.shrink_to_fit());
        object.status.0.iter_mut().for_each(|status| status.container_statuses.shrink_to_fit());
        Ok(object)
    }

    /// An annotation of ingress-nginx, under its present or its former prefix.
    pub(crate) fn nginx_annotation(&self, name: &str) -> Option<&str> {
        let with_prefix =
            |prefix| self.options.get(&format!("{prefix}ingress.kubernetes.io/{name}"));
        with_prefix("nginx.").or_else(|| with_prefix("")).map(String::as_str)
    }

    pub(crate) fn name(&self) -> &str {
        &self.metadata.name
    }

    /// Kind and name, as `kubectl` takes them.
    pub(crate) fn kind_and_name(&self) -> String {
        format!("{}/{}", self.kind.name().to_lowercase(), self.name())
    }

    pub(crate) fn controller_reference(&self) -> Option<&Reference> {
        self.metadata.owner_references.iter().find(|owner| owner.controller)
    }

    pub(crate) fn condition(&self, name: &str) -> Option<&Condition> {
        conditions::find(&self.status.conditions, name)
    }

    /// Whether a condition is true.
    pub(crate) fn has_true_condition(&self, name: &str) -> bool {
        conditions::is_true(&self.status.conditions, name)
    }

    pub(crate) fn is_terminating(&self) -> bool {
        self.metadata.deletion_timestamp.is_some()
    }

    pub(crate) fn all_containers(&self) -> impl Iterator<Item = &Container> {
        self.spec.init_containers.iter().chain(&self.spec.containers)
    }

    pub(crate) fn all_container_statuses(&self) -> impl Iterator<Item = &ContainerStatus> {
        self.status.init_container_statuses.iter().chain(&self.status.container_statuses)
    }

    /// The ConfigMaps and Secrets in a pod's variables and volumes.
    pub(crate) fn config_map_and_secret_refs(&self) -> impl Iterator<Item = (Kind, &Source)> {
        let of_volumes = self.spec.volumes.iter().flat_map(Volume::config_map_and_secret_refs);
        self.all_containers().flat_map(Container::config_map_and_secret_refs).chain(of_volumes)
    }

    pub(crate) fn claim_names(&self) -> impl Iterator<Item = &str> {
        self.spec
            .volumes
            .iter()
            .filter_map(|volume| Some(&*volume.persistent_volume_claim.as_ref()?.name))
    }

    /// The keys of a ConfigMap or Secret.
    pub(crate) fn data_keys(&self) -> impl Iterator<Item = &str> {
        self.data.keys().chain(self.binary_data.keys()).map(String::as_str)
    }

    pub(crate) fn ready_endpoints(&self) -> impl Iterator<Item = &Endpoint> {
        self.endpoints.iter().flatten().filter(|endpoint| endpoint.conditions.ready != Some(false))
    }

    /// The Service of an EndpointSlice.
    pub(crate) fn service_name(&self) -> Option<&str> {
        self.metadata.labels.get("kubernetes.io/service-name").map(String::as_str)
    }

    pub(crate) fn selector_labels(&self) -> impl Iterator<Item = (&String, &str)> {
        let pairs = self.spec.selector.as_object().into_iter().flatten();
        pairs.filter_map(|(key, value)| Some((key, value.as_str()?)))
    }

    pub(crate) fn selects_pod(&self, pod: &Self) -> bool {
        let pod_has_label = |(key, value)| {
            pod.metadata.labels.get::<String>(key).is_some_and(|actual| actual == value)
        };
        self.selector_labels().next().is_some() && self.selector_labels().all(pod_has_label)
    }

    /// Whether a Service works without endpoints: an alias in DNS, or the cluster's DNS
    /// address, which each node answers itself.
    pub(crate) fn needs_no_endpoints(&self) -> bool {
        let is_dns = self.metadata.namespace == "kube-system" && self.name() == "kube-dns";
        self.spec.r#type == "ExternalName" || (is_dns && self.selector_labels().next().is_none())
    }

    /// The first cluster IP of a Service that has one.
    pub(crate) fn cluster_ip(&self) -> Option<&str> {
        self.spec.cluster_ips.first().map(String::as_str).filter(|ip| *ip != "None")
    }

    /// The Services of a route in its own namespace, each with a port's number or name.
    pub(crate) fn backend_services(&self) -> impl Iterator<Item = (&str, &Value)> {
        let rules = || array_items(&self.spec.rules);
        let paths = rules().flat_map(|rule| array_items(&rule["http"]["paths"]));
        let ingress_backends =
            paths.map(|path| &path["backend"]).chain([&self.spec.default_backend]);
        let is_local_service = |backend: &&Value| {
            backend["kind"].as_str().is_none_or(|kind| kind == "Service")
                && backend["namespace"].as_str().is_none_or(|name| name == self.metadata.namespace)
        };
        let route_backends =
            rules().flat_map(|rule| array_items(&rule["backendRefs"])).filter(is_local_service);
        let services = ingress_backends.map(|backend| &backend["service"]).chain(route_backends);
        services.filter_map(|service| {
            let name = service["name"].as_str()?;
            // An Ingress nests the port's number or name in an object. A route has a plain number.
            let port = &service["port"];
            let number_or_name = port.get("number").or(port.get("name")).unwrap_or(port);
            Some((name, number_or_name))
        })
    }
}

impl Container {
    /// The ConfigMaps and Secrets in its variables.
    pub(crate) fn config_map_and_secret_refs(&self) -> impl Iterator<Item = (Kind, &Source)> {
        let references = self.env.iter().map(|variable| &variable.value_from).chain(&self.env_from);
        references.filter_map(|sources| config_map_or_secret(&sources.config_map, &sources.secret))
    }
}

impl Volume {
    pub(crate) fn config_map_and_secret_refs(&self) -> impl Iterator<Item = (Kind, &Source)> {
        let projected = self.projected.sources.iter();
        projected
            .filter_map(|sources| config_map_or_secret(&sources.config_map, &sources.secret))
            .chain(config_map_or_secret(&self.config_map, &self.secret))
    }
}

impl ContainerStatus {
    /// Whether its last exit is that of an earlier instance.
    pub(crate) fn is_restarted(&self) -> bool {
        self.state.terminated.is_none() && self.last_state.terminated.is_some()
    }
}

fn config_map_or_secret<'a>(
    config_map: &'a Option<Box<Source>>,
    secret: &'a Option<Box<Source>>,
) -> Option<(Kind, &'a Source)> {
    match config_map.as_deref() {
        Some(source) => Some((Kind::ConfigMap, source)),
        None => secret.as_deref().map(|source| (Kind::Secret, source)),
    }
}

/// The items of a list; none for other values.
pub(crate) fn array_items(list: &Value) -> std::slice::Iter<'_, Value> {
    list.as_array().map_or(&[][..], Vec::as_slice).iter()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_and_namespaces_are_small() {
        assert!(size_of::<Object>() < size_of::<Spec>(), "{} bytes", size_of::<Object>());
        let namespace = r#"{"spec": {"finalizers": []}, "status": {"phase": "Active"}}"#;
        for (kind, json) in
            [(Kind::Event, r#"{"reason": "Started"}"#), (Kind::Namespace, namespace)]
        {
            let object = Object::parse(kind, json.as_bytes()).unwrap();
            assert!(object.spec.0.is_none() && object.status.0.is_none(), "{kind:?}");
            assert!(
                object.spec.containers.is_empty() && !object.has_true_condition("Ready"),
                "{kind:?}"
            );
        }
    }
}
