//! Parses a request's method and URI into verb, resource, namespace and name.
//!
//! Authorization, admission, metrics and dispatch all use this one value, so they
//! cannot disagree on the object that a path names.

use std::iter::Peekable;

use http::{Method, Uri};
use skiff_api::selector::FieldSelector;
use skiff_api::untyped::truthy;

/// Verb and object of a request, as Kubernetes' `RequestInfo`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RequestInfo {
    /// `get`, `list`, `watch`, `create`, `update`, `patch`, `delete` or
    /// `deletecollection`; for other paths the method in lower case.
    pub verb: &'static str,
    /// API group; empty for the core group.
    pub api_group: String,
    /// API version, such as `v1`.
    pub api_version: String,
    /// Plural resource name, such as `pods`.
    pub resource: String,
    /// Subresource, such as `log`; empty for the object itself.
    pub subresource: String,
    /// Namespace; empty for cluster-scoped requests.
    pub namespace: String,
    /// Object name; empty for collections.
    pub name: String,
    /// Value of `spec.nodeName` in the field selector; empty without one.
    pub node: String,
    /// The path after the subresource, without the leading slash
    /// (`/api/v1/…/proxy/REST`).
    pub rest: String,
    /// The whole path.
    pub path: String,
    /// Whether the path names a resource rather than `/healthz` and the like.
    pub is_resource_request: bool,
}

impl RequestInfo {
    /// Reads method and URI. Never fails: a path that names no resource is a
    /// non-resource request.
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
        // The old spelling `/api/v1/watch/pods` of `?watch=true`.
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

    /// Reads the path from the resource, or its namespace, to the subresource.
    fn parse_object_path<'a>(
        &mut self,
        first: &str,
        parts: &mut Peekable<impl Iterator<Item = &'a str>>,
    ) {
        self.resource = decode_path_segment(first);
        if self.resource == "namespaces"
            && let Some(namespace) = parts.next().map(decode_path_segment)
        {
            // Namespaces are not namespaced. In `/namespaces/a/namespaces/b` the object is a,
            // and the rest of the path leads nowhere.
            let is_core = self.api_group.is_empty();
            match parts
                .next_if(|part| !is_core || decode_path_segment(part) != "namespaces")
                .map(decode_path_segment)
            {
                Some(resource) if resource != "status" && resource != "finalize" => {
                    self.resource = resource;
                    self.namespace = namespace;
                }
                // `/namespaces/x` and its subresources are about the object x.
                subresource => {
                    // A custom kind with the same plural is no Namespace.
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

    /// Reads the query of a list or watch, and returns which of them it is.
    fn parse_collection_query(&mut self, query: &str) -> &'static str {
        // A selector for one name makes this a request for that name: RBAC rules may
        // allow just that.
        if let Some(selector) = param(query, "fieldSelector") {
            self.name = required_field_value(&selector, "metadata.name").unwrap_or_default();
            self.node = required_field_value(&selector, "spec.nodeName").unwrap_or_default();
        }
        let watch = param(query, "watch").is_some_and(|value| truthy(&value));
        if watch { "watch" } else { "list" }
    }

    /// `GROUP/VERSION`, or the version alone in the core group.
    pub fn group_version(&self) -> String {
        if self.api_group.is_empty() {
            self.api_version.clone()
        } else {
            format!("{}/{}", self.api_group, self.api_version)
        }
    }
}

/// The value of query parameter `key`, decoded.
pub fn param(query: &str, key: &str) -> Option<String> {
    form_urlencoded::parse(query.as_bytes()).find(|(k, _)| k == key).map(|(_, v)| v.into_owned())
}

/// The one value that a field selector allows `field` to have.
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
        // method, uri, verb, group/version, namespace, resource, name, subresource, rest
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
