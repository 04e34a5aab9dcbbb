//! Validation that admission webhooks and conversion webhooks share. It covers a webhook's address
//! and the review versions that the webhook supports.

use std::collections::HashSet;

use k8s_openapi::api::admissionregistration::v1::{ServiceReference, WebhookClientConfig};

use crate::field::{Errors, Path, json, text};
use crate::validation::lists::validate_each;
use crate::validation::names;

/// Checks the `clientConfig` of a webhook, which must contain either a URL or a reference to a
/// Service.
pub(crate) fn validate_webhook_client_config(
    errors: &mut Errors,
    client: &WebhookClientConfig,
    path: &Path<'_>,
) {
    match (&client.url, &client.service) {
        (Some(address), None) => validate_webhook_url(errors, address, &path.child("url")),
        (None, Some(reference)) => {
            validate_service_reference(errors, reference, &path.child("service"))
        }
        _ => errors.required(path, "exactly one of url or service is required"),
    }
}

/// Checks the list of AdmissionReview or ConversionReview versions that a webhook supports. The
/// list must include `v1` or `v1beta1`.
pub(crate) fn validate_review_versions(errors: &mut Errors, versions: &[String], path: &Path<'_>) {
    if versions.is_empty() {
        return errors.required(path, "must specify one of v1, v1beta1");
    }
    let mut listed = HashSet::new();
    validate_each(errors, versions, path, |errors, version, path| {
        if listed.insert(version.as_str()) {
            errors.check_format(path, version, names::dns1035_label);
        } else {
            errors.invalid(path, version.as_str(), "duplicate version");
        }
    });
    if !listed.contains("v1") && !listed.contains("v1beta1") {
        errors.invalid(path, json(versions), "must include at least one of v1, v1beta1");
    }
}

fn validate_service_reference(errors: &mut Errors, service: &ServiceReference, path: &Path<'_>) {
    errors.check_not_empty(&service.name, &path.child("name"));
    errors.check_not_empty(&service.namespace, &path.child("namespace"));
    let port = i64::from(service.port.unwrap_or(443));
    for message in names::port_number(port) {
        errors.invalid(&path.child("port"), port, format!("port is not valid: {message}"));
    }
    let url_path = text(&service.path);
    let path = path.child("path");
    if matches!(url_path, "" | "/") {
        return;
    }
    let Some(relative_path) = url_path.strip_prefix('/') else {
        return errors.invalid(&path, url_path, "must start with a '/'");
    };
    // Report only the first invalid segment, because each error would repeat the whole URL path.
    let mut segments =
        relative_path.strip_suffix('/').unwrap_or(relative_path).split('/').enumerate();
    let first_error = segments.find_map(|(index, segment)| match segment {
        "" => Some(format!("segment[{index}] may not be empty")),
        _ => names::dns1123_subdomain(segment)
            .pop()
            .map(|message| format!("segment[{index}]: {message}")),
    });
    errors.invalid_each(&path, url_path, Vec::from_iter(first_error));
}

fn validate_webhook_url(errors: &mut Errors, url: &str, path: &Path<'_>) {
    const FORMAT_HINT: &str = "; desired format: https://host[/path]";
    let (rest, fragment) = url.split_once('#').unwrap_or((url, ""));
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (scheme, rest) = rest.split_once("://").unwrap_or_default();
    let mut host = rest.split('/').next().unwrap_or_default();
    if !scheme.eq_ignore_ascii_case("https") {
        errors.invalid(
            path,
            scheme,
            format!("'https' is the only allowed URL scheme{FORMAT_HINT}"),
        );
    }
    if let Some((user, after_user)) = host.rsplit_once('@') {
        errors.invalid(path, user, "user information is not permitted in the URL");
        host = after_user;
    }
    if host.is_empty() {
        errors.invalid(path, host, format!("host must be specified{FORMAT_HINT}"));
    }
    // The colons inside the brackets of an IPv6 address do not introduce a port.
    let port = match host.rsplit_once(':') {
        Some((_, port)) if !host.ends_with(']') => port,
        _ => "",
    };
    let starts_with_two_hex_digits =
        |text: &str| text.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    let is_malformed = url.bytes().any(|byte| byte.is_ascii_control())
        || host.contains([' ', '{', '}', '|', '\\', '^', '`'])
        || !port.bytes().all(|byte| byte.is_ascii_digit())
        || !rest.split('%').skip(1).all(starts_with_two_hex_digits);
    if is_malformed {
        errors
            .required(path, format!("url must be a valid URL: cannot parse {url:?}{FORMAT_HINT}"));
    }
    for (part, noun) in [(fragment, "fragments"), (query, "query parameters")] {
        if !part.is_empty() {
            errors.invalid(path, part, format!("{noun} are not permitted in the URL"));
        }
    }
}
