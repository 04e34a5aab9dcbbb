//! Addresses and review versions of admission webhooks and conversion webhooks.

use std::collections::HashSet;

use k8s_openapi::api::admissionregistration::v1::{ServiceReference, WebhookClientConfig};

use crate::field::{Errors, Path, json, text};
use crate::validation::lists::each;
use crate::validation::names;

/// Checks the address of a webhook.
pub(crate) fn client_config(errors: &mut Errors, client: &WebhookClientConfig, path: &Path<'_>) {
    match (&client.url, &client.service) {
        (Some(address), None) => url(errors, address, &path.child("url")),
        (None, Some(reference)) => service(errors, reference, &path.child("service")),
        _ => errors.required(path, "exactly one of url or service is required"),
    }
}

/// Checks the versions of the review that a webhook understands.
pub(crate) fn review_versions(errors: &mut Errors, versions: &[String], path: &Path<'_>) {
    if versions.is_empty() {
        return errors.required(path, "must specify one of v1, v1beta1");
    }
    let mut listed = HashSet::new();
    each(errors, versions, path, |errors, version, path| match listed.insert(version.as_str()) {
        true => errors.format(path, version, names::dns1035_label),
        false => errors.invalid(path, version.as_str(), "duplicate version"),
    });
    if !listed.contains("v1") && !listed.contains("v1beta1") {
        errors.invalid(path, json(versions), "must include at least one of v1, v1beta1");
    }
}

fn service(errors: &mut Errors, service: &ServiceReference, path: &Path<'_>) {
    errors.non_empty(&service.name, &path.child("name"));
    errors.non_empty(&service.namespace, &path.child("namespace"));
    let port = i64::from(service.port.unwrap_or(443));
    for message in names::port_number(port) {
        errors.invalid(&path.child("port"), port, format!("port is not valid: {message}"));
    }
    let value = text(&service.path);
    let path = path.child("path");
    if matches!(value, "" | "/") {
        return;
    }
    let Some(rest) = value.strip_prefix('/') else {
        return errors.invalid(&path, value, "must start with a '/'");
    };
    // One error is enough, as each repeats the whole path.
    let mut segments = rest.strip_suffix('/').unwrap_or(rest).split('/').enumerate();
    let broken = segments.find_map(|(index, segment)| match segment {
        "" => Some(format!("segment[{index}] may not be empty")),
        _ => names::dns1123_subdomain(segment).pop().map(|why| format!("segment[{index}]: {why}")),
    });
    errors.invalid_each(&path, value, Vec::from_iter(broken));
}

fn url(errors: &mut Errors, url: &str, path: &Path<'_>) {
    const FORM: &str = "; desired format: https://host[/path]";
    let (rest, fragment) = url.split_once('#').unwrap_or((url, ""));
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (scheme, rest) = rest.split_once("://").unwrap_or_default();
    let mut host = rest.split('/').next().unwrap_or_default();
    if !scheme.eq_ignore_ascii_case("https") {
        errors.invalid(path, scheme, format!("'https' is the only allowed URL scheme{FORM}"));
    }
    if let Some((user, after)) = host.rsplit_once('@') {
        errors.invalid(path, user, "user information is not permitted in the URL");
        host = after;
    }
    if host.is_empty() {
        errors.invalid(path, host, format!("host must be specified{FORM}"));
    }
    let (_, port) = host.rsplit_once(':').filter(|_| !host.ends_with(']')).unwrap_or_default();
    let is_escape = |after: &str| after.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    if url.bytes().any(|byte| byte.is_ascii_control())
        || host.contains([' ', '{', '}', '|', '\\', '^', '`'])
        || !port.bytes().all(|byte| byte.is_ascii_digit())
        || !rest.split('%').skip(1).all(is_escape)
    {
        errors.required(path, format!("url must be a valid URL: cannot parse {url:?}{FORM}"));
    }
    for (part, noun) in [(fragment, "fragments"), (query, "query parameters")] {
        if !part.is_empty() {
            errors.invalid(path, part, format!("{noun} are not permitted in the URL"));
        }
    }
}
