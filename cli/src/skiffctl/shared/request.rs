//! Safety checks for every request, whichever command sends it.
//!
//! The session applies these checks just before it sends a request. A command therefore cannot
//! forget a dry run. It also cannot address a whole collection by mistake because a name is empty.

use anyhow::bail;
use http::{Method, Request};
use serde_json::{Value, json};
use skiff_api::untyped::Place as _;

use crate::skiffctl::args::DryRun;

/// Rejects a name or namespace that would change the meaning of a URL path, such as an empty name,
/// `..`, or a name with `/`.
pub(crate) fn check_name(name: &str) -> anyhow::Result<()> {
    if name.trim().is_empty() {
        bail!(
            "resource name may not be empty; check whether a shell variable in the command is \
             unset"
        );
    }
    if name == "." || name == ".." || name.contains(['/', '%']) {
        bail!("invalid resource name {name:?}: it may not be '.' or '..', or contain '/' or '%'");
    }
    Ok(())
}

/// Checks that a request's URL path contains no empty or unsafe name, such as `..`. Each segment of
/// the path is percent-decoded and then passed to [`check_name`].
pub(crate) fn check_path(path: &str) -> anyhow::Result<()> {
    let path = path.split_once('?').map_or(path, |(path, _query)| path);
    path.split('/').skip(1).try_for_each(|segment| {
        let (decoded, _) = form_urlencoded::parse(segment.as_bytes()).next().unwrap_or_default();
        check_name(&decoded)
    })
}

/// Applies the dry-run mode to a request that writes. A server dry run adds `dryRun=All` to the
/// request. A client dry run rejects the request.
pub(crate) fn mark_or_reject_write_in_dry_run(
    dry_run: DryRun,
    request: &mut Request<Vec<u8>>,
) -> anyhow::Result<()> {
    if dry_run == DryRun::None || request.method().is_safe() {
        return Ok(());
    }
    let uri = request.uri();
    if dry_run == DryRun::Client {
        bail!("a client dry run cannot write to {}; use --dry-run=server", uri.path());
    }
    let separator = if uri.query().is_some() { '&' } else { '?' };
    *request.uri_mut() = format!("{uri}{separator}dryRun=All").parse()?;
    // If a DELETE request has a body, Kubernetes ignores the options in the URL query. The body
    // must therefore request the dry run too.
    if request.method() == Method::DELETE && !request.body().is_empty() {
        let mut options: Value = serde_json::from_slice(request.body())?;
        options.put(&["dryRun"], json!(["All"]));
        *request.body_mut() = serde_json::to_vec(&options)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::skiffctl::shared::discover::Kind;

    #[test]
    fn a_name_addresses_one_object() {
        let pods = Kind::built_in("v1", "Pod").unwrap();
        for name in ["", " ", ".", "..", "a/b", "/", "%", "%2e"] {
            assert!(check_path(&(pods.object_path("a", name) + "?b=c")).is_err(), "{name:?}");
            assert!(check_path(&pods.path(Some(name))).is_err(), "{name:?}");
        }
        for name in ["a", "system:node", "a b", "?", "=", "..."] {
            check_path(&(pods.object_path("a", name) + "?b=//")).unwrap();
        }
    }

    #[test]
    fn no_write_escapes_a_dry_run() {
        let cases = [
            (DryRun::None, "DELETE", "/a", Some("/a {}")),
            (DryRun::Client, "GET", "/a", Some("/a {}")),
            (DryRun::Client, "POST", "/a", None),
            (DryRun::Client, "DELETE", "/a", None),
            (DryRun::Server, "GET", "/a", Some("/a {}")),
            (DryRun::Server, "PUT", "/a", Some("/a?dryRun=All {}")),
            (DryRun::Server, "PATCH", "/a?b=c", Some("/a?b=c&dryRun=All {}")),
            (DryRun::Server, "DELETE", "/a", Some(r#"/a?dryRun=All {"dryRun":["All"]}"#)),
        ];
        for (dry_run, method, uri, expected) in cases {
            let mut request = Request::builder().method(method).uri(uri).body("{}".into()).unwrap();
            let sent = mark_or_reject_write_in_dry_run(dry_run, &mut request)
                .map(|()| format!("{} {}", request.uri(), String::from_utf8_lossy(request.body())));
            assert_eq!(sent.ok().as_deref(), expected, "{dry_run:?} {method}");
        }
    }
}
