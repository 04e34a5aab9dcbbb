//! Defines `Object`, a single struct for API objects of all kinds. It contains only the fields that
//! this crate reads.
//!
//! Parsing skips all other fields, so the objects need little memory. The values of a Secret are
//! kept only as short summaries with a hash. Commands and environment variables may be
//! confidential, so `skiffctl trace` examines them but never prints them.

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

/// Declares the structs for deserializing an API object and its nested fields, such as `metadata`
/// and `spec`. Each field has the same name as in the API, and gets its default value if the JSON
/// omits it.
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
        // Fields of EndpointSlices.
        endpoints: Option<Vec<Endpoint>>,
        ports: Option<Vec<Port>>,
        // If the object is an Ingress, this map contains all of its annotations. Otherwise it is
        // empty.
        #[serde(skip)] options: StringMap,
        // `data` and `binary_data` summarize the values of a ConfigMap or Secret, by key.
        data: BTreeMap<String, Digest>,
        binary_data: BTreeMap<String, Digest>,
        // Fields of Events.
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
        // The fields from `replicas` to `time_zone` belong to the specs of workloads, such as
        // Deployments and Jobs.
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
        // In a PersistentVolumeClaim: the name of the claim's bound PersistentVolume.
        volume_name: String,
        // Fields of HorizontalPodAutoscalers.
        scale_target_ref: ScaleTarget,
        metrics: Value,
        // Fields of pods.
        node_name: String,
        host_network: bool,
        dns_policy: String,
        subdomain: String,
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
        // Fields of Services.
        r#type: String,
        selector: Value,
        #[serde(rename = "clusterIPs")] cluster_ips: Vec<String>,
        #[serde(rename = "externalIPs")] external_ips: Vec<String>,
        ports: Vec<Port>,
        external_name: String,
        load_balancer_class: String,
        internal_traffic_policy: String,
        external_traffic_policy: String,
        // Fields of Gateways.
        gateway_class_name: String,
        listeners: Value,
        // The fields from `tls` to `parent_refs` belong to the specs of Ingresses and of Gateway
        // API routes, such as HTTPRoute.
        tls: Value,
        rules: Value,
        hostnames: Value,
        default_backend: Value,
        ingress_class_name: Option<String>,
        parent_refs: Value,
        // Fields of NetworkPolicies.
        pod_selector: Value,
        policy_types: Vec<String>,
        ingress: Vec<Value>,
        egress: Vec<Value>,
        // The fields from `target_refs` to `gateways` belong to the specs of VirtualServices and of
        // service mesh policies, such as PeerAuthentication.
        target_refs: Value,
        scale_to_zero: Value,
        #[serde(rename = "mutualTLS")] mutual_tls: Value,
        mtls: Value,
        authorization: Option<IgnoredAny>,
        hosts: Value,
        gateways: Value,
        // Fields of Nodes.
        unschedulable: bool,
        taints: Value,
    }
    ScaleTarget {
        api_version: String,
        kind: String,
        name: String,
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
        // In an item: the name of the file that gets the key's value.
        path: String,
        default_mode: Option<i64>,
        read_only: bool,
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
        fs_group: Option<i64>,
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
        // The fields from `observed_generation` to `updated_number_scheduled` belong to the status
        // of workloads, such as Deployments and Jobs.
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
        // Fields of PodDisruptionBudgets.
        expected_pods: i64,
        desired_healthy: i64,
        // Fields of pods.
        phase: String,
        reason: String,
        message: String,
        #[serde(rename = "podIP")] pod_ip: String,
        #[serde(rename = "podIPs")] pod_ips: Vec<PodIp>,
        #[serde(rename = "hostIP")] host_ip: String,
        init_container_statuses: Vec<ContainerStatus>,
        container_statuses: Vec<ContainerStatus>,
        // In a Service or Ingress: the external addresses that its load balancer has received.
        load_balancer: Value,
        // In a Gateway API route: the route's status for each of its parents, such as a Gateway.
        parents: Vec<Parent>,
        // In a Gateway: the status of each of its listeners.
        listeners: Vec<Listener>,
        // Fields of Nodes.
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
        hostname: String,
        conditions: EndpointConditions,
        target_ref: Reference,
    }
    EndpointConditions {
        ready: Option<bool>,
    }
}

type OptionalTime = Option<Timestamp>;

/// Wraps a large field, such as `spec`, that many kinds of objects do not have. An absent field
/// needs no allocation, and reading it gives the default value.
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
            // Every cache of cluster objects includes all Namespaces, but only their names and
            // labels are read. Drop the spec and the status to save memory.
            (object.spec, object.status) = Default::default();
        }
        // A `Vec` reserves room for at least four items. These items are large and most pods have
        // only one container, so release the unused room.
        object.spec.0.iter_mut().for_each(|spec| spec.containers.shrink_to_fit());
        object.status.0.iter_mut().for_each(|status| status.container_statuses.shrink_to_fit());
        Ok(object)
    }

    /// Returns an ingress-nginx annotation of this Ingress. Both the prefix
    /// `nginx.ingress.kubernetes.io/` and the older `ingress.kubernetes.io/` are accepted.
    pub(crate) fn nginx_annotation(&self, name: &str) -> Option<&str> {
        let with_prefix =
            |prefix| self.options.get(&format!("{prefix}ingress.kubernetes.io/{name}"));
        with_prefix("nginx.").or_else(|| with_prefix("")).map(String::as_str)
    }

    pub(crate) fn name(&self) -> &str {
        &self.metadata.name
    }

    /// Returns the kind and the name in the form that `kubectl` accepts, such as `deployment/web`.
    pub(crate) fn kind_and_name(&self) -> String {
        format!("{}/{}", self.kind.name().to_lowercase(), self.name())
    }

    /// Returns the key and the value of each of the object's labels.
    pub(crate) fn label_pairs(&self) -> impl Iterator<Item = (&str, &str)> {
        self.metadata.labels.iter().map(|(key, value)| (key.as_str(), value.as_str()))
    }

    pub(crate) fn controller_reference(&self) -> Option<&Reference> {
        self.metadata.owner_references.iter().find(|owner| owner.controller)
    }

    pub(crate) fn condition(&self, name: &str) -> Option<&Condition> {
        conditions::find(&self.status.conditions, name)
    }

    /// Returns whether the object has a condition of the type `name` whose status is `True`.
    pub(crate) fn has_true_condition(&self, name: &str) -> bool {
        conditions::is_true(&self.status.conditions, name)
    }

    pub(crate) fn is_terminating(&self) -> bool {
        self.metadata.deletion_timestamp.is_some()
    }

    /// Returns a pod's init containers, followed by its regular containers.
    pub(crate) fn all_containers(&self) -> impl Iterator<Item = &Container> {
        self.spec.init_containers.iter().chain(&self.spec.containers)
    }

    pub(crate) fn all_container_statuses(&self) -> impl Iterator<Item = &ContainerStatus> {
        self.status.init_container_statuses.iter().chain(&self.status.container_statuses)
    }

    /// Returns the references to ConfigMaps and Secrets in a pod's environment variables and
    /// volumes.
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

    /// Returns the keys of a ConfigMap or Secret.
    pub(crate) fn data_keys(&self) -> impl Iterator<Item = &str> {
        self.data.keys().chain(self.binary_data.keys()).map(String::as_str)
    }

    pub(crate) fn ready_endpoints(&self) -> impl Iterator<Item = &Endpoint> {
        self.endpoints.iter().flatten().filter(|endpoint| endpoint.conditions.ready != Some(false))
    }

    /// Returns the name of this EndpointSlice's Service.
    pub(crate) fn service_name(&self) -> Option<&str> {
        self.metadata.labels.get("kubernetes.io/service-name").map(String::as_str)
    }

    /// Returns the key and the value of each label that a Service's selector requires.
    pub(crate) fn selector_labels(&self) -> impl Iterator<Item = (&String, &str)> {
        let pairs = self.spec.selector.as_object().into_iter().flatten();
        pairs.filter_map(|(key, value)| Some((key, value.as_str()?)))
    }

    /// Returns whether this Service's selector matches `pod`. An empty selector matches no pod.
    pub(crate) fn selects_pod(&self, pod: &Self) -> bool {
        let pod_has_label = |(key, value)| {
            pod.metadata.labels.get::<String>(key).is_some_and(|actual| actual == value)
        };
        self.selector_labels().next().is_some() && self.selector_labels().all(pod_has_label)
    }

    /// Returns whether a Service works without endpoints. This is true of an ExternalName Service,
    /// which is an alias in DNS. It is also true of the cluster's DNS Service without a selector,
    /// because each node responds to its queries itself.
    pub(crate) fn needs_no_endpoints(&self) -> bool {
        let is_dns = self.metadata.namespace == "kube-system" && self.name() == "kube-dns";
        self.spec.r#type == "ExternalName" || (is_dns && self.selector_labels().next().is_none())
    }

    /// Returns the first cluster IP of a Service, or `None` if the Service has none (for example,
    /// because it is headless).
    pub(crate) fn cluster_ip(&self) -> Option<&str> {
        self.spec.cluster_ips.first().map(String::as_str).filter(|ip| *ip != "None")
    }

    /// Returns the backend Services of an Ingress or route that are in the same namespace as the
    /// route. Each item contains the Service's name, and the number or name of its port.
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
    /// Returns the references to ConfigMaps and Secrets in the container's `env` and `envFrom`.
    pub(crate) fn config_map_and_secret_refs(&self) -> impl Iterator<Item = (Kind, &Source)> {
        let references = self.env.iter().map(|variable| &variable.value_from).chain(&self.env_from);
        references.filter_map(|sources| {
            pick_config_map_or_secret_reference(&sources.config_map, &sources.secret)
        })
    }
}

impl Volume {
    pub(crate) fn config_map_and_secret_refs(&self) -> impl Iterator<Item = (Kind, &Source)> {
        let projected = self.projected.sources.iter();
        projected
            .filter_map(|sources| {
                pick_config_map_or_secret_reference(&sources.config_map, &sources.secret)
            })
            .chain(pick_config_map_or_secret_reference(&self.config_map, &self.secret))
    }
}

impl ContainerStatus {
    /// Returns whether the container's most recent exit is in `lastState`. This means that the
    /// container was restarted, or waits for a restart.
    pub(crate) fn is_restarted(&self) -> bool {
        self.state.terminated.is_none() && self.last_state.terminated.is_some()
    }
}

/// Returns whichever of the two references is set, together with its kind.
fn pick_config_map_or_secret_reference<'a>(
    config_map: &'a Option<Box<Source>>,
    secret: &'a Option<Box<Source>>,
) -> Option<(Kind, &'a Source)> {
    match config_map.as_deref() {
        Some(source) => Some((Kind::ConfigMap, source)),
        None => secret.as_deref().map(|source| (Kind::Secret, source)),
    }
}

/// Iterates over the items of a JSON array. For any other JSON value, the iterator is empty.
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
