//! Authorization, admission, metrics and dispatch all use the same `RequestInfo`, so they cannot
//! disagree about which object a path refers to.

use std::iter::Peekable;

use http::{Method, Uri};
use skiff_api::selector::FieldSelector;
use skiff_api::untyped::truthy;

/// The verb of a request and the object that the request refers to. Kubernetes has a type with the
/// same name and purpose.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RequestInfo {
    /// The API verb: `get`, `list`, `watch`, `create`, `update`, `patch`, `delete` or
    /// `deletecollection`. For a non-resource request, it is the HTTP method in lower case.
    pub verb: &'static str,
    /// The API group, which is empty for the core group.
    pub api_group: String,
    /// API version, such as `v1`.
    pub api_version: String,
    /// Plural resource name, such as `pods`.
    pub resource: String,
    /// The subresource, such as `log`. It is empty if the request is for the object itself.
    pub subresource: String,
    /// The namespace, which is empty for cluster-scoped requests.
    pub namespace: String,
    /// The name of the object, which is empty if the request is for a collection.
    pub name: String,
    /// The node name that the field selector requires for `spec.nodeName`. It is empty if the
    /// request has no such selector.
    pub node: String,
    /// The part of the path after the subresource, without the leading slash. For
    /// `/api/v1/…/proxy/a/b`, it is `a/b`.
    pub rest: String,
    /// The complete URL path of the request.
    pub path: String,
    /// Whether the path refers to an API resource. It is false for paths such as `/healthz`.
    pub is_resource_request: bool,
}

impl RequestInfo {
    /// Parses a request's method and URI. This never fails, because a path that refers to no
    /// resource is treated as a non-resource request.
    pub fn parse(method: &Method, uri: &Uri) -> Self {
        let mut info =
            Self { verb: lowercase_method(method), path: uri.path().to_owned(), ..Self::default() };
        let mut parts = uri.path().split('/').filter(|part| !part.is_empty());
        let group = match parts.next() {
            Some("api") => "",
            Some("apis") => match parts.next() {
                Some(group) => group,
                None => return info,
            },
            _ => return info,
        };
        let Some(version) = parts.next() else { return info };
        let Some(mut first) = parts.next() else { return info };
        // A path such as `/api/v1/watch/pods` is the old way to write `/api/v1/pods?watch=true`.
        let mut is_watch_path = false;
        if first == "watch"
            && matches!(*method, Method::GET | Method::HEAD)
            && let Some(resource) = parts.next()
        {
            is_watch_path = true;
            first = resource;
        }
        info.is_resource_request = true;
        group.clone_into(&mut info.api_group);
        version.clone_into(&mut info.api_version);
        let mut parts = parts.peekable();
        info.parse_object_path(first, &mut parts);
        info.rest = parts.collect::<Vec<_>>().join("/");
        if !info.rest.is_empty() && info.path.ends_with('/') {
            info.rest.push('/');
        }
        info.verb = match *method {
            Method::POST => "create",
            Method::PUT => "update",
            Method::PATCH => "patch",
            Method::DELETE if info.name.is_empty() => "deletecollection",
            Method::DELETE => "delete",
            Method::GET | Method::HEAD if is_watch_path => "watch",
            Method::GET | Method::HEAD if info.name.is_empty() => {
                info.parse_collection_query(uri.query().unwrap_or_default())
            }
            Method::GET | Method::HEAD => "get",
            _ => lowercase_method(method),
        };
        info
    }

    /// Parses the namespace, resource, name and subresource from the path segments that follow the
    /// API version. `first` is the first of those segments.
    fn parse_object_path<'a>(
        &mut self,
        first: &str,
        parts: &mut Peekable<impl Iterator<Item = &'a str>>,
    ) {
        self.resource = decode_path_segment(first);
        if self.resource == "namespaces"
            && let Some(namespace) = parts.next().map(decode_path_segment)
        {
            // A Namespace cannot be inside another namespace. So `/namespaces/a/namespaces/b`
            // refers to the Namespace `a`, and the rest of that path has no meaning.
            let is_core = self.api_group.is_empty();
            match parts
                .next_if(|part| !is_core || decode_path_segment(part) != "namespaces")
                .map(decode_path_segment)
            {
                Some(resource) if resource != "status" && resource != "finalize" => {
                    self.resource = resource;
                    self.namespace = namespace;
                }
                // The path `/namespaces/x` and its subresources refer to the object named `x`.
                subresource => {
                    // Outside the core group, `namespaces` is the plural of a custom kind, so the
                    // request has no namespace.
                    if is_core {
                        self.namespace.clone_from(&namespace);
                    }
                    self.name = namespace;
                    self.subresource = subresource.unwrap_or_default();
                    return;
                }
            }
        }
        self.name = parts.next().map(decode_path_segment).unwrap_or_default();
        self.subresource = parts.next().map(decode_path_segment).unwrap_or_default();
    }

    /// Parses the query of a GET request for a collection, and returns the request's verb: `list`
    /// or `watch`.
    fn parse_collection_query(&mut self, query: &str) -> &'static str {
        // If the field selector selects a single name, treat the request as a request for that
        // name. RBAC rules may allow access to only that name.
        if let Some(selector) = param(query, "fieldSelector") {
            self.name = required_field_value(&selector, "metadata.name").unwrap_or_default();
            self.node = required_field_value(&selector, "spec.nodeName").unwrap_or_default();
        }
        let watch = param(query, "watch").is_some_and(|value| truthy(&value));
        if watch { "watch" } else { "list" }
    }

    /// Returns `GROUP/VERSION`, or only the version for the core group.
    pub(crate) fn group_version(&self) -> String {
        if self.api_group.is_empty() {
            self.api_version.clone()
        } else {
            format!("{}/{}", self.api_group, self.api_version)
        }
    }
}

/// Returns the decoded value of the first query parameter named `key`.
pub(crate) fn param(query: &str, key: &str) -> Option<String> {
    form_urlencoded::parse(query.as_bytes()).find(|(k, _)| k == key).map(|(_, v)| v.into_owned())
}

/// Returns the value that a field selector requires `field` to have. Returns `None` unless the
/// selector requires one exact, non-empty value without a slash.
pub(crate) fn required_field_value(selector: &str, field: &str) -> Option<String> {
    let selector = FieldSelector::parse(selector).ok()?;
    // A slash is invalid in names, and would change the meaning of a path.
    selector.exact(field).filter(|value| !value.is_empty() && !value.contains('/')).map(Into::into)
}

fn decode_path_segment(part: &str) -> String {
    percent_encoding::percent_decode_str(part).decode_utf8_lossy().into_owned()
}

fn lowercase_method(method: &Method) -> &'static str {
    match *method {
        Method::GET => "get",
        Method::HEAD => "head",
        Method::POST => "post",
        Method::PUT => "put",
        Method::PATCH => "patch",
        Method::DELETE => "delete",
        Method::OPTIONS => "options",
        _ => "other",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resource_paths_are_parsed_as_upstream() {
        // The columns are: method, URI, verb, group/version, namespace, resource, name,
        // subresource, and the rest of the path.
        #[rustfmt::skip]
        let cases = [
            ("GET", "/api/v1/pods", "list", "v1", "", "pods", "", "", ""),
            ("GET", "/api/v1/pods?watch=1", "watch", "v1", "", "pods", "", "", ""),
            ("GET", "/api/v1/pods?watch=false", "list", "v1", "", "pods", "", "", ""),
            ("GET", "/api/v1/watch/pods", "watch", "v1", "", "pods", "", "", ""),
            ("GET", "/api/v1/watch/namespaces/a/pods/b", "watch", "v1", "a", "pods", "b", "", ""),
            ("GET", "/api/v1/namespaces", "list", "v1", "", "namespaces", "", "", ""),
            ("GET", "/api/v1/namespaces/a", "get", "v1", "a", "namespaces", "a", "", ""),
            ("PUT", "/api/v1/namespaces/a/finalize", "update", "v1", "a", "namespaces", "a", "finalize", ""),
            ("PUT", "/api/v1/namespaces/a/status", "update", "v1", "a", "namespaces", "a", "status", ""),
            ("GET", "/api/v1/namespaces/a/namespaces", "get", "v1", "a", "namespaces", "a", "", "namespaces"),
            ("DELETE", "/api/v1/namespaces/a/%6Eamespaces/b", "delete", "v1", "a", "namespaces", "a", "", "%6Eamespaces/b"),
            ("GET", "/apis/x.test/v1/namespaces/a", "get", "x.test/v1", "", "namespaces", "a", "", ""),
            ("DELETE", "/api/v1/watch/pods", "delete", "v1", "", "watch", "pods", "", ""),
            ("POST", "/api/v1/namespaces/a/pods", "create", "v1", "a", "pods", "", "", ""),
            ("DELETE", "/api/v1/namespaces/a/pods", "deletecollection", "v1", "a", "pods", "", "", ""),
            ("DELETE", "/api/v1/namespaces/a/pods/b", "delete", "v1", "a", "pods", "b", "", ""),
            ("PATCH", "/apis/apps/v1/namespaces/a/deployments/b/scale", "patch", "apps/v1", "a", "deployments", "b", "scale", ""),
            ("GET", "/api/v1/namespaces/a/pods/b/log", "get", "v1", "a", "pods", "b", "log", ""),
            ("GET", "/api/v1/namespaces/a/services/b:80/proxy/x/y", "get", "v1", "a", "services", "b:80", "proxy", "x/y"),
            ("GET", "/api/v1/pods?fieldSelector=metadata.name%3Db", "list", "v1", "", "pods", "b", "", ""),
            ("HEAD", "/api/v1/nodes/n", "get", "v1", "", "nodes", "n", "", ""),
        ];
        for (method, uri, verb, gv, namespace, resource, name, sub, rest) in cases {
            let info = RequestInfo::parse(&method.parse().unwrap(), &uri.parse().unwrap());
            assert!(info.is_resource_request, "{uri}");
            let seen = (info.verb, info.group_version());
            assert_eq!(seen, (verb, gv.to_owned()), "{method} {uri}");
            let seen = [&info.namespace, &info.resource, &info.name, &info.subresource, &info.rest];
            assert_eq!(seen, [namespace, resource, name, sub, rest], "{method} {uri}");
        }
    }

    #[test]
    fn node_is_read_from_the_field_selector() {
        let cases = [
            ("spec.nodeName%3Dn1", "n1"),
            ("status.phase%3DRunning,spec.nodeName%3D%3Dn1", "n1"),
            ("spec.nodeName!%3Dn1", ""),
            ("spec.nodeName%3D", ""),
            ("status.phase!%3Dx%5C,spec.nodeName%3Dn1", ""),
        ];
        for (selector, node) in cases {
            let uri = format!("/api/v1/pods?fieldSelector={selector}");
            assert_eq!(RequestInfo::parse(&Method::GET, &uri.parse().unwrap()).node, node, "{uri}");
        }
    }

    #[test]
    fn other_paths_are_non_resource_requests() {
        for uri in
            ["/", "/healthz", "/api", "/api/v1", "/apis", "/apis/apps", "/apis/apps/v1", "/x/y/z"]
        {
            let info = RequestInfo::parse(&Method::GET, &uri.parse().unwrap());
            assert!(!info.is_resource_request, "{uri}");
            assert_eq!((info.verb, info.path.as_str()), ("get", uri));
        }
    }
}
