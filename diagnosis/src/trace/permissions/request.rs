//! Reads the forbidden request from the API server's error, as a program has printed it.

use skiff_api::catalogue;

/// The maximum length of a name in Kubernetes.
const MAX_NAME_BYTES: usize = 253;

/// A request that the API server has answered with 403 Forbidden.
#[derive(Debug, PartialEq)]
pub(in crate::trace) struct ForbiddenRequest {
    pub(super) verb: String,
    /// The resource, with its subresource if there is one, such as `pods/log`.
    pub(super) resource: String,
    pub(super) group: String,
    /// The namespace of the request. It is empty if the request is for the whole cluster.
    pub(super) namespace: String,
    /// The name of the requested object. It is empty for a list.
    pub(super) name: String,
}

impl ForbiddenRequest {
    /// Parses a log line that contains an error such as `pods "web" is forbidden: User "…" cannot
    /// get resource "pods" in API group "" in the namespace "shop"`.
    pub(in crate::trace) fn parse(line: &str) -> Option<Self> {
        // If the program prints the error as JSON, the quotes are escaped.
        let line = line.replace('\\', "");
        let (start, details) = line.split_once(" is forbidden: ")?;
        let (_, action) = details.split_once(" cannot ")?;
        let (verb, _) = action.split_once(' ')?;

        let quoted_after = |label: &str| {
            let (_, rest) = action.split_once(&format!("{label} \""))?;
            rest.split_once('"').map(|(value, _)| value)
        };
        let resource = quoted_after("resource")?;
        let group = quoted_after("API group")?;
        let namespace = match quoted_after("in the namespace") {
            Some(namespace) => namespace,
            None if action.contains("at the cluster scope") => "",
            None => return None,
        };
        let name = start.strip_suffix('"').and_then(|start| start.rsplit('"').next());
        let name = name.unwrap_or_default();

        // A log can contain anything, so accept only texts that can be names.
        let parts = [verb, resource, group, namespace, name];
        if !parts.into_iter().all(is_name) {
            return None;
        }
        let [verb, resource, group, namespace, name] = parts.map(str::to_owned);
        Some(Self { verb, resource, group, namespace, name })
    }

    /// Returns whether the request is for a built-in resource that belongs to no namespace, such as
    /// `nodes`.
    pub(super) fn is_for_cluster_scoped_resource(&self) -> bool {
        let plural = self.resource.split('/').next().unwrap_or_default();
        catalogue::all()
            .any(|real| real.plural == plural && real.group == self.group && !real.namespaced)
    }

    /// Describes the request in a few words, such as `list pods`.
    pub(in crate::trace) fn action(&self) -> String {
        format!("{} {}", self.verb, self.resource)
    }
}

fn is_name(text: &str) -> bool {
    let is_allowed =
        |character: char| character.is_ascii_alphanumeric() || "-._/:".contains(character);
    text.len() <= MAX_NAME_BYTES && text.chars().all(is_allowed)
}
