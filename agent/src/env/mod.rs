//! Computes the environment variables of a container, and expands `$(NAME)` in commands. This
//! module does no I/O.
//!
//! The variables of Services are defined first, then those of `envFrom` in order, and then those of
//! `env`. A later definition overrides an earlier one. A reference such as `$(NAME)` sees only the
//! variables that are defined before it.

mod file;

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{
    ConfigMap, Container, EnvFromSource, EnvVarSource, FileKeySelector, ObjectFieldSelector, Pod,
    ResourceFieldSelector, Secret, Service,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use skiff_api::messages::{self, NO_KEY_FOR_VARIABLE};
use skiff_api::pod::{parse_quantity, spec};
use skiff_api::quantity::Quantity as Amount;

/// The sources of a container's environment variables, such as ConfigMaps, Secrets and IP
/// addresses. In the maps, `None` means that the object does not exist in the API.
#[derive(Debug, Clone, Default)]
pub(crate) struct Sources {
    /// The ConfigMaps that the container refers to, by name.
    pub config_maps: BTreeMap<String, Option<Arc<ConfigMap>>>,
    /// The Secrets that the container refers to, by name.
    pub secrets: BTreeMap<String, Option<Arc<Secret>>>,
    /// The Services in the pod's namespace, and the Service `kubernetes` in the namespace
    /// `default`.
    pub services: Vec<Arc<Service>>,
    /// Addresses of the node.
    pub host_ips: Vec<String>,
    /// Addresses of the pod.
    pub pod_ips: Vec<String>,
    /// The files that environment variables read through `fileKeyRef`. The key is a volume and a
    /// path in it. The value is the file's content, or the error from reading the file.
    pub files: BTreeMap<FileKey, EnvFile>,
    /// The node's allocatable resources. They are used instead of the limits that a container does
    /// not set.
    pub allocatable: BTreeMap<String, Quantity>,
}

/// Identifies a file in a volume by the volume's name and the file's path within the volume.
pub(crate) type FileKey = (String, String);
/// The text of an environment file, or the reason why the file cannot be read.
pub(crate) type EnvFile = Result<String, EnvFileError>;

/// The reason why an environment file cannot be read.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum EnvFileError {
    /// The pod has no volume with this name.
    #[error(
        "the pod has no prepared volume named {0:?}; check the volumeName in the variable's \
         fileKeyRef"
    )]
    NoVolume(String),
    /// The volume exists, but the file in it is missing, unreadable or too large.
    #[error("{0}")]
    Read(Arc<std::io::Error>),
}

/// The error for a variable whose source cannot be resolved. The message is shown to users.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct EnvError(pub String);

/// Returns the names and values of all environment variables of `container`, in the order in which
/// they are defined.
pub(crate) fn resolve(
    pod: &Pod,
    container: &Container,
    sources: &Sources,
) -> Result<Vec<(String, String)>, EnvError> {
    let mut env = OrderedVariables::default();
    for service in visible_services(pod, sources) {
        add_service_variables(service, &mut env);
    }
    for from in container.env_from.iter().flatten() {
        add_env_from_variables(from, sources, &mut env)?;
    }
    for variable in container.env.iter().flatten() {
        let value = match (&variable.value, &variable.value_from) {
            (Some(value), None) => Some(expand(value, |name| variable_value(&env.entries, name))),
            (_, None) => Some(String::new()),
            (_, Some(from)) => resolve_value_from(pod, container, from, sources)?,
        };
        if let Some(value) = value {
            env.set(variable.name.clone(), value);
        }
    }
    Ok(env.entries)
}

/// Returns a warning for each variable that reads a key from a ConfigMap's `binaryData`. Skiff
/// allows this, but the kubelet does not.
pub(crate) fn binary_data_warnings(container: &Container, sources: &Sources) -> Vec<String> {
    let warnings = container.env.iter().flatten().filter_map(|variable| {
        let key = variable.value_from.as_ref()?.config_map_key_ref.as_ref()?;
        binary_data_as_text(sources.config_maps.get(&key.name)?.as_deref()?, &key.key)?;
        Some(format!(
            "Variable {} reads the key {} from binaryData of ConfigMap {}. Kubernetes refuses \
             to read variables from binaryData; move the key to data",
            variable.name, key.key, key.name
        ))
    });
    warnings.collect()
}

/// Returns the value of `key` in the ConfigMap's `binaryData` as text. Returns `None` if the key is
/// missing or the value has a zero byte. An environment variable cannot contain a zero byte.
fn binary_data_as_text(map: &ConfigMap, key: &str) -> Option<String> {
    let bytes = &map.binary_data.as_ref()?.get(key)?.0;
    (!bytes.contains(&0)).then(|| String::from_utf8_lossy(bytes).into_owned())
}

/// Returns the Services that appear in the pod's environment variables. The API server's Service is
/// always included. The Services of the pod's namespace are included unless `enableServiceLinks` is
/// false.
fn visible_services<'a>(pod: &Pod, sources: &'a Sources) -> impl Iterator<Item = &'a Service> {
    let links = spec(pod).enable_service_links.unwrap_or(true);
    let namespace = pod.metadata.namespace.clone().unwrap_or_default();
    sources.services.iter().map(AsRef::as_ref).filter(move |service| {
        let meta = &service.metadata;
        let is_api_server = meta.namespace.as_deref() == Some("default")
            && meta.name.as_deref() == Some("kubernetes");
        is_api_server || (links && meta.namespace.as_deref() == Some(namespace.as_str()))
    })
}

/// Adds a variable for each key of the ConfigMap or Secret that an `envFrom` entry refers to.
fn add_env_from_variables(
    from: &EnvFromSource,
    sources: &Sources,
    env: &mut OrderedVariables,
) -> Result<(), EnvError> {
    let prefix = from.prefix.as_deref().unwrap_or_default();
    if let Some(reference) = &from.config_map_ref {
        match sources.config_maps.get(&reference.name).cloned().flatten() {
            Some(map) => {
                for (key, value) in map.data.iter().flatten() {
                    env.set(format!("{prefix}{key}"), value.clone());
                }
            }
            None if reference.optional == Some(true) => {}
            None => return Err(EnvError(messages::not_found("configmap", &reference.name))),
        }
    }
    if let Some(reference) = &from.secret_ref {
        match sources.secrets.get(&reference.name).cloned().flatten() {
            Some(secret) => {
                for (key, value) in secret.data.iter().flatten() {
                    let value = String::from_utf8_lossy(&value.0).into_owned();
                    env.set(format!("{prefix}{key}"), value);
                }
            }
            None if reference.optional == Some(true) => {}
            None => return Err(EnvError(messages::not_found("secret", &reference.name))),
        }
    }
    Ok(())
}

/// Returns the value of a variable that has a `valueFrom`. Returns `None` if the source is optional
/// and missing.
fn resolve_value_from(
    pod: &Pod,
    container: &Container,
    from: &EnvVarSource,
    sources: &Sources,
) -> Result<Option<String>, EnvError> {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    if let Some(field) = &from.field_ref {
        field_value(pod, field, sources).map(Some)
    } else if let Some(resource) = &from.resource_field_ref {
        // If the container has no limit, a variable uses the pod's limit, and only then the node's
        // allocatable amount. Downward API volumes do not use the pod's limit.
        let pod_limits =
            spec(pod).resources.as_ref().and_then(|resources| resources.limits.clone());
        let mut defaults = sources.allocatable.clone();
        defaults
            .extend(pod_limits.into_iter().flatten().filter(|(_, limit)| is_nonzero_limit(limit)));
        resource_value(pod, container, resource, &defaults).map(Some)
    } else if let Some(key) = &from.config_map_key_ref {
        let map = sources.config_maps.get(&key.name).cloned().flatten();
        let found = map.as_ref().map(|map| {
            let text = map.data.as_ref().and_then(|data| data.get(&key.key));
            text.cloned().or_else(|| binary_data_as_text(map, &key.key))
        });
        let kind = ("configmap", "ConfigMap");
        key_lookup_result(found, key.optional, kind, namespace, &key.name, &key.key)
    } else if let Some(key) = &from.secret_key_ref {
        let secret = sources.secrets.get(&key.name).cloned().flatten();
        let found = secret.as_ref().map(|secret| {
            let bytes = secret.data.as_ref().and_then(|data| data.get(&key.key));
            bytes.map(|bytes| String::from_utf8_lossy(&bytes.0).into_owned())
        });
        key_lookup_result(found, key.optional, ("secret", "Secret"), namespace, &key.name, &key.key)
    } else if let Some(key) = &from.file_key_ref {
        let file = (key.volume_name.clone(), key.path.clone());
        value_from_env_file(sources.files.get(&file), key)
    } else {
        Ok(Some(String::new()))
    }
}

/// Converts the lookup of a key in a ConfigMap or Secret into a value or an error. Returns `None`
/// if the key is optional and missing.
///
/// `found` is `None` if the object is missing, and `Some(None)` if only the key is missing.
fn key_lookup_result(
    found: Option<Option<String>>,
    optional: Option<bool>,
    (lowercase_kind, kind): (&str, &str),
    namespace: &str,
    name: &str,
    key: &str,
) -> Result<Option<String>, EnvError> {
    match found {
        Some(Some(value)) => Ok(Some(value)),
        _ if optional == Some(true) => Ok(None),
        Some(None) => {
            Err(EnvError(format!("{NO_KEY_FOR_VARIABLE} {key} in {kind} {namespace}/{name}")))
        }
        None => Err(EnvError(messages::not_found(lowercase_kind, name))),
    }
}

/// Returns the value of `key` in an environment file. Returns `None` if the key is optional and
/// missing.
fn value_from_env_file(
    file: Option<&EnvFile>,
    key: &FileKeySelector,
) -> Result<Option<String>, EnvError> {
    let optional = key.optional == Some(true);
    let text = match file {
        Some(Ok(text)) => text,
        _ if optional => return Ok(None),
        Some(Err(error)) => {
            return Err(EnvError(format!("couldn't read env file {:?}: {error}", key.path)));
        }
        None => return Err(EnvError(format!("env file {:?} not found", key.path))),
    };
    match file::find_value(text, &key.key) {
        Ok(None) if !optional => {
            Err(EnvError(format!("environment variable key {:?} not found in file", key.key)))
        }
        Ok(value) => Ok(value),
        Err(error) => Err(EnvError(format!("couldn't parse env file {:?}: {error}", key.path))),
    }
}

/// Returns the value of the pod field that a `fieldRef` selects.
pub(crate) fn field_value(
    pod: &Pod,
    field: &ObjectFieldSelector,
    sources: &Sources,
) -> Result<String, EnvError> {
    let meta = &pod.metadata;
    let path = field.field_path.as_str();
    if let Some((map, key)) = split_subscript(path) {
        let map = match map {
            "metadata.labels" => meta.labels.as_ref(),
            "metadata.annotations" => meta.annotations.as_ref(),
            _ => return Err(EnvError(format!("unsupported fieldPath: {path}"))),
        };
        return Ok(map.and_then(|map| map.get(key)).cloned().unwrap_or_default());
    }
    let lines = |map: Option<&BTreeMap<String, String>>| {
        map.into_iter()
            .flatten()
            .map(|(key, value)| format!("{key}={}", quote_as_go_string(value)))
            .collect::<Vec<_>>()
            .join("\n")
    };
    let value = match path {
        "metadata.name" => meta.name.clone(),
        "metadata.namespace" => meta.namespace.clone(),
        "metadata.uid" => meta.uid.clone(),
        "metadata.labels" => Some(lines(meta.labels.as_ref())),
        "metadata.annotations" => Some(lines(meta.annotations.as_ref())),
        "spec.nodeName" | "spec.host" => spec(pod).node_name.clone(),
        "spec.serviceAccountName" => spec(pod).service_account_name.clone(),
        "spec.restartPolicy" => spec(pod).restart_policy.clone(),
        "status.hostIP" => sources.host_ips.first().cloned(),
        "status.hostIPs" => Some(sources.host_ips.join(",")),
        "status.podIP" => sources.pod_ips.first().cloned(),
        "status.podIPs" => Some(sources.pod_ips.join(",")),
        _ => return Err(EnvError(format!("unsupported fieldPath: {path}"))),
    };
    Ok(value.unwrap_or_default())
}

/// Quotes `text` as a Go string literal. Rust's quoting cannot be used, because parsers for Go's
/// syntax do not understand `\u{…}`.
fn quote_as_go_string(text: &str) -> String {
    let escape = |character: char| match character {
        '"' | '\\' | '\n' | '\r' | '\t' => character.escape_default().to_string(),
        _ if character.is_ascii_control() => format!("\\x{:02x}", u32::from(character)),
        _ => character.to_string(),
    };
    format!("\"{}\"", text.chars().map(escape).collect::<String>())
}

/// Splits a field path such as `metadata.labels['key']` into the map's path and the key.
fn split_subscript(path: &str) -> Option<(&str, &str)> {
    let (map, rest) = path.split_once("['")?;
    Some((map, rest.strip_suffix("']")?))
}

/// Returns the container's request or limit that a `resourceFieldRef` selects. If a limit is not
/// set, the amount from `allocatable` is used.
pub(crate) fn resource_value(
    pod: &Pod,
    container: &Container,
    field: &ResourceFieldSelector,
    allocatable: &BTreeMap<String, Quantity>,
) -> Result<String, EnvError> {
    let all_containers = || spec(pod).init_containers.iter().flatten().chain(&spec(pod).containers);
    let container = match field.container_name.as_deref() {
        Some(name) if !name.is_empty() && name != container.name => all_containers()
            .find(|container| container.name == name)
            .ok_or_else(|| EnvError(format!("container {name} not found")))?,
        _ => container,
    };
    let (kind, resource) = field.resource.split_once('.').unwrap_or_default();
    let resources = container.resources.as_ref();
    let limit = resources.and_then(|all| all.limits.as_ref()?.get(resource));
    let request = resources.and_then(|all| all.requests.as_ref()?.get(resource));
    let amount = match kind {
        "limits" if resource.starts_with("hugepages-") => limit,
        "limits" => {
            limit.filter(|limit| is_nonzero_limit(limit)).or_else(|| allocatable.get(resource))
        }
        "requests" => request.or(limit),
        _ => return Err(EnvError(format!("unsupported container resource: {}", field.resource))),
    };
    let milli = amount.and_then(parse_quantity).map_or(0, Amount::millis);
    let divisor = field
        .divisor
        .as_ref()
        .and_then(parse_quantity)
        .map(Amount::millis)
        .filter(|divisor| *divisor > 0)
        .unwrap_or(1_000);
    // Round up, so that a small amount does not appear to the container as zero.
    Ok((milli.div_euclid(divisor) + i64::from(milli.rem_euclid(divisor) != 0)).to_string())
}

/// Returns whether `limit` really limits something. A limit of zero means that there is no limit.
fn is_nonzero_limit(limit: &Quantity) -> bool {
    parse_quantity(limit).is_some_and(|limit| limit.millis() > 0)
}

/// Adds the variables for one Service, such as `NAME_SERVICE_HOST`. The names are compatible with
/// those of Docker's container links.
fn add_service_variables(service: &Service, env: &mut OrderedVariables) {
    let Some(service_spec) = &service.spec else { return };
    let Some(ip) = service_spec.cluster_ip.as_deref().filter(|ip| !ip.is_empty() && *ip != "None")
    else {
        return;
    };
    let Some(first) = service_spec.ports.iter().flatten().next() else { return };
    let name =
        service.metadata.name.as_deref().unwrap_or_default().to_uppercase().replace('-', "_");
    let host = if ip.contains(':') { format!("[{ip}]") } else { ip.to_owned() };
    let protocol = |protocol: Option<&str>| protocol.unwrap_or("TCP").to_owned();
    env.set(format!("{name}_SERVICE_HOST"), ip.to_owned());
    env.set(format!("{name}_SERVICE_PORT"), first.port.to_string());
    for port in service_spec.ports.iter().flatten() {
        if let Some(port_name) = port.name.as_deref().filter(|name| !name.is_empty()) {
            let port_name = port_name.to_uppercase().replace('-', "_");
            env.set(format!("{name}_SERVICE_PORT_{port_name}"), port.port.to_string());
        }
    }
    let lower = protocol(first.protocol.as_deref()).to_lowercase();
    env.set(format!("{name}_PORT"), format!("{lower}://{host}:{}", first.port));
    for port in service_spec.ports.iter().flatten() {
        let upper = protocol(port.protocol.as_deref());
        let prefix = format!("{name}_PORT_{}_{upper}", port.port);
        env.set(prefix.clone(), format!("{}://{host}:{}", upper.to_lowercase(), port.port));
        env.set(format!("{prefix}_PROTO"), upper.to_lowercase());
        env.set(format!("{prefix}_PORT"), port.port.to_string());
        env.set(format!("{prefix}_ADDR"), ip.to_owned());
    }
}

#[derive(Default)]
struct OrderedVariables {
    entries: Vec<(String, String)>,
}

impl OrderedVariables {
    fn set(&mut self, name: String, value: String) {
        match self.entries.iter_mut().find(|(known, _)| *known == name) {
            Some((_, known)) => *known = value,
            None => self.entries.push((name, value)),
        }
    }
}

/// Returns the value of the variable `name` from a list of resolved variables.
pub(crate) fn variable_value(env: &[(String, String)], name: &str) -> Option<String> {
    env.iter().find(|(known, _)| known == name).map(|(_, value)| value.clone())
}

/// Replaces each `$(NAME)` in `text` with the value that `get` returns. A reference to an unknown
/// name is left unchanged, and `$$` becomes `$`.
pub(crate) fn expand(text: &str, get: impl Fn(&str) -> Option<String>) -> String {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(dollar_index) = rest.find('$') {
        out.push_str(&rest[..dollar_index]);
        rest = &rest[dollar_index + 1..];
        if let Some(after) = rest.strip_prefix('$') {
            out.push('$');
            rest = after;
        } else if let Some((name, after)) =
            rest.strip_prefix('(').and_then(|inner| inner.split_once(')'))
        {
            match get(name) {
                Some(value) => out.push_str(&value),
                None => out.extend(["$(", name, ")"]),
            }
            rest = after;
        } else {
            out.push('$');
        }
    }
    out.push_str(rest);
    out
}

#[cfg(test)]
mod tests;
