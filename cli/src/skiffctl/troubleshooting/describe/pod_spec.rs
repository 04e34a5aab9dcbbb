//! The parts of the `describe` output that pods and the pod templates of workloads share:
//! containers, volumes and scheduling rules.

use serde_json::Value;
use skiff_api::untyped::items;

use super::page::{
    Page, format_bool, format_local_time, join_array_or_none, put, sorted_fields, value_text,
    value_text_or,
};

/// Writes the pod template of a workload.
pub(super) fn write_pod_template(page: &mut Page, template: &Value) {
    let metadata = &template["metadata"];
    let spec = &template["spec"];
    put!(page, 0, "Pod Template:");
    page.write_labels("  ", "Labels", &metadata["labels"]);
    if !sorted_fields(&metadata["annotations"]).is_empty() {
        page.write_annotations("  ", "Annotations", &metadata["annotations"]);
    }
    page.write_if_some(1, "Service Account", spec["serviceAccountName"].as_str());
    if !items(&spec["initContainers"]).is_empty() {
        write_containers(page, "  ", "Init Containers", &spec["initContainers"], None);
    }
    write_containers(page, "  ", "Containers", &spec["containers"], None);
    write_volumes(page, "  ", spec);
    write_topology_spread(page, "  ", spec);
    page.write_if_some(1, "Priority Class Name", spec["priorityClassName"].as_str());
    page.write_labels("  ", "Node-Selectors", &spec["nodeSelector"]);
    write_tolerations(page, "  ", spec);
}

/// Writes a list of containers. If `pod` is given, also writes the state of each container. `pod`
/// contains the pod and the name of the list in its status, such as `containerStatuses`.
pub(super) fn write_containers(
    page: &mut Page,
    indent: &str,
    title: &str,
    containers: &Value,
    pod: Option<(&Value, &str)>,
) {
    let containers = items(containers);
    let none = if containers.is_empty() { " <none>" } else { "" };
    put!(page, 0, "{indent}{title}:{none}");
    for container in containers {
        let name = value_text(&container["name"]);
        let offset = if indent.is_empty() { "" } else { " " };
        put!(page, 1, "{offset}{name}:");
        let status = pod.and_then(|(pod, statuses)| {
            items(&pod["status"][statuses]).iter().find(|status| status["name"] == *name)
        });
        if let Some(status) = status {
            put!(page, 2, "Container ID:\t{}", value_text(&status["containerID"]));
        }
        put!(page, 2, "Image:\t{}", value_text(&container["image"]));
        if let Some(status) = status {
            put!(page, 2, "Image ID:\t{}", value_text(&status["imageID"]));
        }
        write_container_ports(page, container);
        write_seccomp_profile(page, 2, &container["securityContext"]);
        for (title, field) in [("Command", "command"), ("Args", "args")] {
            let words = items(&container[field]);
            if !words.is_empty() {
                put!(page, 2, "{title}:");
                for word in words.iter().filter_map(Value::as_str) {
                    for line in word.split('\n') {
                        put!(page, 3, "{line}");
                    }
                }
            }
        }
        if let Some(status) = status {
            write_container_state(page, "State", &status["state"]);
            if status["lastState"]["terminated"].is_object() {
                write_container_state(page, "Last State", &status["lastState"]);
            }
            put!(page, 2, "Ready:\t{}", format_bool(&status["ready"]));
            put!(page, 2, "Restart Count:\t{}", status["restartCount"].as_i64().unwrap_or(0));
        }
        page.write_resources(2, "Limits", &container["resources"]["limits"]);
        page.write_resources(2, "Requests", &container["resources"]["requests"]);
        let probes = [
            ("Liveness", "livenessProbe"),
            ("Readiness", "readinessProbe"),
            ("Startup", "startupProbe"),
        ];
        for (title, field) in probes {
            if container[field].is_object() {
                put!(page, 2, "{title}:\t{}", format_probe(&container[field]));
            }
        }
        write_environment(page, container, pod.map(|(pod, _)| pod));
        write_mounts_and_devices(page, container);
    }
}

/// Writes the seccomp profile from the security context of a pod or container, if it has one.
pub(super) fn write_seccomp_profile(page: &mut Page, level: usize, context: &Value) {
    let profile = &context["seccompProfile"];
    if let Some(kind) = profile["type"].as_str() {
        put!(page, level, "SeccompProfile:\t{kind}");
        page.write_if_some(level, "LocalhostProfile", profile["localhostProfile"].as_str());
    }
}

fn write_container_ports(page: &mut Page, container: &Value) {
    for (title, field) in [("Port", "containerPort"), ("Host Port", "hostPort")] {
        let ports: Vec<String> = items(&container["ports"])
            .iter()
            .map(|port| {
                let protocol = value_text_or(&port["protocol"], "TCP");
                format!("{}/{protocol}", port[field].as_i64().unwrap_or(0))
            })
            .collect();
        match ports.as_slice() {
            [] => put!(page, 2, "{title}:\t<none>"),
            [only_port] => put!(page, 2, "{title}:\t{only_port}"),
            several => put!(page, 2, "{title}s:\t{}", several.join(", ")),
        }
    }
}

fn write_container_state(page: &mut Page, title: &str, state: &Value) {
    if state["running"].is_object() {
        put!(page, 2, "{title}:\tRunning");
        put!(page, 3, "Started:\t{}", format_local_time(&state["running"]["startedAt"]));
    } else if let Some(terminated) = state.get("terminated").filter(|ended| ended.is_object()) {
        put!(page, 2, "{title}:\tTerminated");
        write_reason_and_message(page, 3, terminated);
        put!(page, 3, "Exit Code:\t{}", terminated["exitCode"].as_i64().unwrap_or(0));
        if let Some(signal @ 1..) = terminated["signal"].as_i64() {
            put!(page, 3, "Signal:\t{signal}");
        }
        put!(page, 3, "Started:\t{}", format_local_time(&terminated["startedAt"]));
        put!(page, 3, "Finished:\t{}", format_local_time(&terminated["finishedAt"]));
    } else {
        put!(page, 2, "{title}:\tWaiting");
        page.write_if_some(3, "Reason", state["waiting"]["reason"].as_str());
    }
}

/// Writes the `reason` and `message` fields of a status. Omits a field that is missing or empty.
pub(super) fn write_reason_and_message(page: &mut Page, level: usize, status: &Value) {
    for (title, field) in [("Reason", "reason"), ("Message", "message")] {
        if let Some(text) = status[field].as_str().filter(|text| !text.is_empty()) {
            put!(page, level, "{title}:\t{}", text.trim_end().replace('\n', " "));
        }
    }
}

fn format_probe(probe: &Value) -> String {
    let number = |field: &str, default: i64| probe[field].as_i64().unwrap_or(default);
    let action = if probe["exec"].is_object() {
        format!("exec {}", value_text(&probe["exec"]["command"]))
    } else if let Some(get) = probe.get("httpGet") {
        let host = value_text(&get["host"]);
        let port = value_text(&get["port"]);
        let scheme = value_text_or(&get["scheme"], "HTTP").to_lowercase();
        format!("http-get {scheme}://{host}:{port}{}", value_text(&get["path"]))
    } else if let Some(tcp) = probe.get("tcpSocket") {
        format!("tcp-socket {}:{}", value_text(&tcp["host"]), value_text(&tcp["port"]))
    } else if let Some(grpc) = probe.get("grpc") {
        format!("grpc <pod>:{} {}", value_text(&grpc["port"]), value_text(&grpc["service"]))
    } else {
        "unknown".into()
    };
    format!(
        "{action} delay={}s timeout={}s period={}s #success={} #failure={}",
        number("initialDelaySeconds", 0),
        number("timeoutSeconds", 1),
        number("periodSeconds", 10),
        number("successThreshold", 1),
        number("failureThreshold", 3)
    )
}

fn write_environment(page: &mut Page, container: &Value, pod: Option<&Value>) {
    let sources = items(&container["envFrom"]);
    if !sources.is_empty() {
        put!(page, 2, "Environment Variables from:");
    }
    for source in sources {
        let (kind, reference) = match source.get("configMapRef") {
            Some(reference) => ("ConfigMap", reference),
            None => ("Secret", &source["secretRef"]),
        };
        let prefix = value_text(&source["prefix"]);
        let prefix =
            if prefix.is_empty() { String::new() } else { format!(" with prefix '{prefix}'") };
        let optional = reference["optional"] == true;
        put!(page, 3, "{}\t{kind}{prefix}\tOptional: {optional}", value_text(&reference["name"]));
    }
    let variables = items(&container["env"]);
    put!(page, 2, "Environment:{}", if variables.is_empty() { "\t<none>" } else { "" });
    for variable in variables {
        let name = value_text(&variable["name"]);
        let from = &variable["valueFrom"];
        if let Some(field) = from.get("fieldRef") {
            let path = value_text(&field["fieldPath"]);
            let value = pod.map_or(String::new(), |pod| field_ref_value(pod, &path));
            let version = value_text_or(&field["apiVersion"], "v1");
            put!(page, 3, "{name}:\t{value} ({version}:{path})");
        } else if let Some(field) = from.get("resourceFieldRef") {
            let resource = value_text(&field["resource"]);
            let (list, key) = resource.split_once('.').unwrap_or((&resource, ""));
            let value = value_text_or(&container["resources"][list][key], "node allocatable");
            put!(page, 3, "{name}:\t{value} ({resource})");
        } else if let Some(key) = from.get("secretKeyRef") {
            let key_name = value_text(&key["key"]);
            let secret_name = value_text(&key["name"]);
            let optional = key["optional"] == true;
            put!(
                page,
                3,
                "{name}:\t<set to the key '{key_name}' in secret '{secret_name}'>\tOptional: {optional}"
            );
        } else if let Some(key) = from.get("configMapKeyRef") {
            let key_name = value_text(&key["key"]);
            let config_map_name = value_text(&key["name"]);
            let optional = key["optional"] == true;
            put!(
                page,
                3,
                "{name}:\t<set to the key '{key_name}' of config map '{config_map_name}'>\tOptional: {optional}"
            );
        } else {
            for (index, line) in value_text(&variable["value"]).split('\n').enumerate() {
                let name = if index == 0 { format!("{name}:") } else { String::new() };
                put!(page, 3, "{name}\t{line}");
            }
        }
    }
}

/// Returns the value of the pod's field that an environment variable refers to with `fieldRef`.
fn field_ref_value(pod: &Value, path: &str) -> String {
    if let Some((map, key)) = path.strip_suffix("']").and_then(|path| path.split_once("['")) {
        return value_text(&pod["metadata"][map.trim_start_matches("metadata.")][key]);
    }
    value_text(pod.pointer(&format!("/{}", path.replace('.', "/"))).unwrap_or(&Value::Null))
}

fn write_mounts_and_devices(page: &mut Page, container: &Value) {
    let mut mounts: Vec<&Value> = items(&container["volumeMounts"]).iter().collect();
    put!(page, 2, "Mounts:{}", if mounts.is_empty() { "\t<none>" } else { "" });
    mounts.sort_by_key(|mount| mount["mountPath"].as_str());
    for mount in mounts {
        let mut flags = vec![if mount["readOnly"] == true { "ro" } else { "rw" }.to_owned()];
        if let Some(path) = mount["subPath"].as_str() {
            flags.push(format!("path={path:?}"));
        }
        let path = value_text(&mount["mountPath"]);
        let name = value_text(&mount["name"]);
        put!(page, 3, "{path} from {name} ({})", flags.join(","));
    }
    let devices = items(&container["volumeDevices"]);
    if !devices.is_empty() {
        put!(page, 2, "Devices:");
    }
    for device in devices {
        put!(page, 3, "{} from {}", value_text(&device["devicePath"]), value_text(&device["name"]));
    }
}

/// Writes the volumes of a pod spec, each with its source.
pub(super) fn write_volumes(page: &mut Page, indent: &str, spec: &Value) {
    let volumes = items(&spec["volumes"]);
    if volumes.is_empty() {
        put!(page, 0, "{indent}Volumes:\t<none>");
        return;
    }
    put!(page, 0, "{indent}Volumes:");
    for volume in volumes {
        let offset = if indent.is_empty() { "" } else { " " };
        put!(page, 1, "{offset}{}:", value_text(&volume["name"]));
        write_volume_source(page, volume);
    }
}

/// One line in the description of a volume source. It has the line's title, the field to show, and
/// the text to show if the field is missing.
type VolumeSourceLine = (&'static str, &'static str, &'static str);

/// Writes the source of a pod's volume or of a PersistentVolume, such as a host path or a CSI
/// driver.
pub(super) fn write_volume_source(page: &mut Page, volume: &Value) {
    let optional = |source: &Value| source["optional"] == true;
    let known: [(&str, &str, &[VolumeSourceLine]); 6] = [
        (
            "hostPath",
            "HostPath (bare host directory volume)",
            &[("Path", "path", ""), ("HostPathType", "type", "")],
        ),
        (
            "emptyDir",
            "EmptyDir (a temporary directory that shares a pod's lifetime)",
            &[("Medium", "medium", ""), ("SizeLimit", "sizeLimit", "<unset>")],
        ),
        (
            "persistentVolumeClaim",
            "PersistentVolumeClaim (a reference to a PersistentVolumeClaim in the same namespace)",
            &[("ClaimName", "claimName", ""), ("ReadOnly", "readOnly", "false")],
        ),
        (
            "nfs",
            "NFS (an NFS mount that lasts the lifetime of a pod)",
            &[("Server", "server", ""), ("Path", "path", ""), ("ReadOnly", "readOnly", "false")],
        ),
        (
            "local",
            "LocalVolume (a persistent volume backed by local storage on a node)",
            &[("Path", "path", "")],
        ),
        (
            "image",
            "Image (a container image or OCI artifact)",
            &[("Reference", "reference", ""), ("PullPolicy", "pullPolicy", "")],
        ),
    ];
    for (field, title, details) in known {
        if let Some(source) = volume.get(field).filter(|source| source.is_object()) {
            put!(page, 2, "Type:\t{title}");
            for (title, field, missing) in details {
                put!(page, 2, "{title}:\t{}", value_text_or(&source[*field], missing));
            }
            return;
        }
    }
    if let Some(secret) = volume.get("secret") {
        put!(page, 2, "Type:\tSecret (a volume populated by a Secret)");
        put!(page, 2, "SecretName:\t{}", value_text(&secret["secretName"]));
        put!(page, 2, "Optional:\t{}", optional(secret));
    } else if let Some(map) = volume.get("configMap") {
        put!(page, 2, "Type:\tConfigMap (a volume populated by a ConfigMap)");
        put!(page, 2, "Name:\t{}", value_text(&map["name"]));
        put!(page, 2, "Optional:\t{}", optional(map));
    } else if let Some(fields) = volume.get("downwardAPI") {
        put!(page, 2, "Type:\tDownwardAPI (a volume populated by information about the pod)");
        put!(page, 2, "Items:");
        for item in items(&fields["items"]) {
            let field = value_text_or(
                &item["fieldRef"]["fieldPath"],
                &value_text(&item["resourceFieldRef"]["resource"]),
            );
            put!(page, 3, "{field} -> {}", value_text(&item["path"]));
        }
    } else if let Some(projected) = volume.get("projected") {
        put!(
            page,
            2,
            "Type:\tProjected (a volume that contains injected data from multiple sources)"
        );
        for source in items(&projected["sources"]) {
            if let Some(secret) = source.get("secret") {
                put!(page, 2, "SecretName:\t{}", value_text(&secret["name"]));
                put!(page, 2, "Optional:\t{}", secret["optional"] == true);
            } else if let Some(map) = source.get("configMap") {
                put!(page, 2, "ConfigMapName:\t{}", value_text(&map["name"]));
                put!(page, 2, "Optional:\t{}", map["optional"] == true);
            } else if source.get("downwardAPI").is_some() {
                put!(page, 2, "DownwardAPI:\ttrue");
            } else if let Some(token) = source.get("serviceAccountToken") {
                put!(
                    page,
                    2,
                    "TokenExpirationSeconds:\t{}",
                    value_text_or(&token["expirationSeconds"], "3600")
                );
            }
        }
    } else if let Some(csi) = volume.get("csi") {
        write_csi_source(page, csi);
    } else if let Some(ephemeral) = volume.get("ephemeral") {
        put!(
            page,
            2,
            "Type:\tEphemeralVolume (an inline specification for a volume that gets created and deleted with the pod)"
        );
        let spec = &ephemeral["volumeClaimTemplate"]["spec"];
        put!(page, 2, "StorageClass:\t{}", value_text(&spec["storageClassName"]));
        put!(page, 2, "Capacity:\t{}", value_text(&spec["resources"]["requests"]["storage"]));
        put!(page, 2, "Access Modes:\t{}", join_array_or_none(&spec["accessModes"], ","));
    } else {
        put!(page, 1, "<unknown>");
    }
}

fn write_csi_source(page: &mut Page, csi: &Value) {
    put!(page, 2, "Type:\tCSI (a Container Storage Interface (CSI) volume source)");
    put!(page, 2, "Driver:\t{}", value_text(&csi["driver"]));
    put!(page, 2, "FSType:\t{}", value_text(&csi["fsType"]));
    if let Some(handle) = csi.get("volumeHandle") {
        put!(page, 2, "VolumeHandle:\t{}", value_text(handle));
    }
    put!(page, 2, "ReadOnly:\t{}", value_text_or(&csi["readOnly"], "false"));
    page.write_labels("    ", "VolumeAttributes", &csi["volumeAttributes"]);
}

/// Writes the topology spread constraints of a pod spec, if it has any.
pub(super) fn write_topology_spread(page: &mut Page, indent: &str, spec: &Value) {
    let lines: Vec<String> = items(&spec["topologySpreadConstraints"])
        .iter()
        .map(|rule| {
            let key = value_text(&rule["topologyKey"]);
            let unsatisfiable = value_text(&rule["whenUnsatisfiable"]);
            let selector = super::page::format_selector(&rule["labelSelector"]);
            let skew = value_text(&rule["maxSkew"]);
            format!(
                "{key}:{unsatisfiable} when max skew {skew} is exceeded for selector {selector}"
            )
        })
        .collect();
    page.write_list(indent, "Topology Spread Constraints", &lines);
}

/// Writes the tolerations of a pod spec, with one toleration on each line.
pub(super) fn write_tolerations(page: &mut Page, indent: &str, spec: &Value) {
    let mut tolerations: Vec<&Value> = items(&spec["tolerations"]).iter().collect();
    tolerations.sort_by_key(|toleration| toleration["key"].as_str());
    let lines: Vec<String> = tolerations.into_iter().map(format_toleration).collect();
    page.write_list_or_none(indent, "Tolerations", &lines);
}

fn format_toleration(toleration: &Value) -> String {
    let mut line = value_text(&toleration["key"]);
    let value = value_text(&toleration["value"]);
    if !value.is_empty() {
        line.push_str(&format!("={value}"));
    }
    if let Some(effect) = toleration["effect"].as_str() {
        line.push_str(&format!(":{effect}"));
    }
    if toleration["operator"] == "Exists" && value.is_empty() {
        line.push_str(if line.is_empty() { "op=Exists" } else { " op=Exists" });
    }
    if let Some(seconds) = toleration["tolerationSeconds"].as_i64() {
        line.push_str(&format!(" for {seconds}s"));
    }
    line
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_csi_volume_shows_its_driver() {
        let mut page = Page::default();
        let csi = json!({"driver": "d", "volumeHandle": "h", "volumeAttributes": {"a": "b"}});
        write_volume_source(&mut page, &json!({"csi": csi}));
        let words = Vec::from_iter(page.finish().split_whitespace()).join(" ");
        let end = "Driver: d FSType: VolumeHandle: h ReadOnly: false VolumeAttributes: a=b";
        assert!(words.ends_with(end), "{words}");
    }
}
