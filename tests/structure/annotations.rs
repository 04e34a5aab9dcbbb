//! Generates the manual's reference of annotations, labels and gateway settings from the source
//! code.

use std::collections::BTreeMap;
use std::fs;

use crate::generated::{check_or_update_page, code_list, escape_markdown, markdown_table};

/// The annotations of ingress-nginx that the gateway supports, grouped by purpose. The gateway has
/// no such table, because it reads each annotation where it needs the value. A test compares this
/// table with the gateway's code.
const SUPPORTED: [(&str, &str); 17] = [
    ("Hosts and paths", "server-alias use-regex rewrite-target"),
    (
        "Redirects",
        "ssl-redirect force-ssl-redirect permanent-redirect permanent-redirect-code \
         temporal-redirect temporal-redirect-code app-root relative-redirects from-to-www-redirect",
    ),
    (
        "Request bodies and timeouts",
        "proxy-body-size proxy-request-buffering proxy-connect-timeout proxy-read-timeout \
         proxy-send-timeout",
    ),
    (
        "Backend protocols and TLS",
        "backend-protocol secure-backends grpc-backend ssl-passthrough proxy-ssl-secret \
         proxy-ssl-verify proxy-ssl-name proxy-ssl-server-name",
    ),
    (
        "Load balancing and retries",
        "load-balance upstream-hash-by upstream-hash-by-subset upstream-hash-by-subset-size \
         proxy-next-upstream proxy-next-upstream-tries proxy-next-upstream-timeout",
    ),
    (
        "Canary releases",
        "canary canary-weight canary-weight-total canary-by-header canary-by-header-value \
         canary-by-header-pattern canary-by-cookie",
    ),
    (
        "Session affinity",
        "affinity session-cookie-name session-cookie-path session-cookie-domain \
         session-cookie-max-age session-cookie-expires session-cookie-samesite \
         session-cookie-secure",
    ),
    (
        "CORS",
        "enable-cors cors-allow-origin cors-allow-methods cors-allow-headers \
         cors-allow-credentials cors-expose-headers cors-max-age",
    ),
    ("Basic authentication", "auth-type auth-secret auth-secret-type auth-realm satisfy"),
    (
        "External authentication",
        "auth-url enable-global-auth auth-method auth-signin auth-signin-redirect-param \
         auth-response-headers auth-request-redirect auth-proxy-set-headers auth-snippet \
         auth-cache-key auth-cache-duration auth-always-set-cookie",
    ),
    (
        "Client certificates",
        "auth-tls-secret auth-tls-verify-client auth-tls-verify-depth auth-tls-match-cn \
         auth-tls-error-page auth-tls-pass-certificate-to-upstream",
    ),
    ("Client addresses", "allowlist-source-range whitelist-source-range denylist-source-range"),
    (
        "Rate and connection limits",
        "limit-rps limit-rpm limit-burst-multiplier limit-connections limit-allowlist \
         limit-whitelist",
    ),
    ("Snippets", "configuration-snippet server-snippet"),
    (
        "Headers",
        "custom-headers upstream-vhost x-forwarded-prefix proxy-redirect-from proxy-redirect-to \
         proxy-cookie-domain proxy-cookie-path",
    ),
    ("Error pages", "default-backend custom-http-errors disable-proxy-intercept-errors"),
    ("Request mirroring", "mirror-target mirror-host mirror-request-body"),
];

/// Annotations that have no effect. The gateway reads them only so that they cause no warning.
const DISCARDED: &str = "affinity-mode auth-keepalive auth-keepalive-requests \
    auth-keepalive-share-vars auth-keepalive-timeout proxy-ssl-protocols proxy-ssl-verify-depth";

/// Parts of annotation names that the gateway builds at run time, so that the full names do not
/// appear in its source code.
const COMPUTED_NAME_PARTS: [&str; 5] =
    ["auth-keepalive", "redirect-code", "connect-timeout", "read-timeout", "send-timeout"];

/// The `skiff.dev/` keys that only Skiff's components use. The reference page does not list them.
const INTERNAL: &str = "account-uid applied assignments-from boot-id bundled exported-volumes holds \
    host-ports inherited-objects issued local-volumes mesh-running pod-addresses \
    pods-validated-since schedule-changed-at source-ranges translates-istio versions volume";

/// The `skiff.dev/` keys of the annotations and labels that users set.
const SET_BY_USERS: &str = "auth-ca-secret backup gateway ingress-ca ingress-ca-hosts \
    ingress-nginx-defaults mesh pause-limit tunnel";

const INGRESS_SOURCE_DIR: &str = "gateway/control/src/ingress/";

#[test]
fn reference_is_current() {
    let annotations = read(&format!("{INGRESS_SOURCE_DIR}annotations.rs"));
    let keys = read("gateway/control/src/settings/keys.rs");
    let words = |text: &str| code_list(text.split_whitespace());
    let list =
        |code: &str, name: &str| words(&string_literals(constant_source(code, name)).concat());

    let supported = SUPPORTED.map(|(purpose, names)| [purpose.to_owned(), words(names)]);
    let obeyed = constant_source(&keys, "OBEYED").split("Form::").skip(1).map(|group| {
        let form = group.split(',').next().unwrap();
        [form.to_owned(), words(&string_literals(group).concat())]
    });
    let fixed = string_literals(constant_source(&keys, "FIXED"));
    let parts = [
        ("supported", markdown_table(["Purpose", "Annotations"], supported)),
        ("harmless", format!("{}, {}", list(&annotations, "HARMLESS"), words(DISCARDED))),
        ("guards", list(&annotations, "GUARDS")),
        ("settings", markdown_table(["Value", "Keys"], obeyed)),
        ("harmless settings", list(&keys, "HARMLESS")),
        ("fixed settings", code_list(fixed.chunks(2).map(|pair| pair.join(": ")))),
        ("guard settings", list(&keys, "GUARDS")),
        ("set by users", skiff_keys_table(true)),
        ("set by Skiff", skiff_keys_table(false)),
    ];
    check_or_update_page("annotations.md", &parts);
}

#[test]
fn the_listed_annotations_are_those_that_the_gateway_reads() {
    let files =
        crate::product_files().into_iter().filter(|(path, _)| path.starts_with(INGRESS_SOURCE_DIR));
    let code: String = files.map(|(_, code)| String::from_iter(code.split_whitespace())).collect();
    let listed = SUPPORTED.iter().map(|(_, names)| *names).chain([DISCARDED]);
    let listed = Vec::from_iter(listed.flat_map(str::split_whitespace));
    for call in code.split("annotations.").skip(1) {
        let Some((method, rest)) = call.split_once("(\"") else { continue };
        let readers = ["text", "flag", "parsed", "with", "checked", "peek"];
        let name = rest.split('"').next().unwrap();
        let is_read = readers.contains(&method.split("::").next().unwrap());
        assert!(!is_read || listed.contains(&name), "add {name} to SUPPORTED");
    }
    for name in listed {
        let is_computed = COMPUTED_NAME_PARTS.iter().any(|part| name.contains(part));
        assert!(is_computed || code.contains(&format!("\"{name}\"")), "nothing reads {name}");
    }
}

/// Builds a Markdown table of the `skiff.dev/` keys, from the constants that define the keys and
/// their doc comments. `by_users` selects the keys that users set, or else the keys that Skiff
/// sets.
fn skiff_keys_table(by_users: bool) -> String {
    let mut rows = BTreeMap::new();
    for (path, code) in crate::product_files() {
        if !code.contains("skiff.dev/") {
            continue;
        }
        let source = read(&path);
        let mut comment = String::new();
        for line in source.lines() {
            if let Some(text) = line.strip_prefix("///") {
                comment += text;
                continue;
            }
            let comment = std::mem::take(&mut comment);
            let key = line.split('"').nth(1).filter(|_| line.contains("const "));
            let Some((_, name)) = key.and_then(|key| key.split_once("skiff.dev/")) else {
                continue;
            };
            let others = ["controller name", "provisioner", "loadBalancerClass"];
            let is_key = !comment.is_empty() && !others.iter().any(|word| comment.contains(word));
            let is_among = |names: &str| names.split(' ').any(|listed| listed == name);
            if is_key && !is_among(INTERNAL) && is_among(SET_BY_USERS) == by_users {
                rows.entry(code_list(key))
                    .or_insert_with(|| escape_markdown(&resolve_constant_links(&comment, &source)));
            }
        }
    }
    markdown_table(["Key", "Meaning"], rows.into_iter().map(<[String; 2]>::from))
}

/// Replaces each link to a constant in a doc comment with the constant's value.
fn resolve_constant_links(comment: &str, source: &str) -> String {
    let mut text = comment.to_owned();
    for name in comment.split("[`").skip(1).filter_map(|rest| Some(rest.split_once("`]")?.0)) {
        let value = source.split(&format!("const {name}: &str = \"")).nth(1);
        let value = value.and_then(|rest| rest.split('"').next()).unwrap_or(name);
        text = text.replace(&format!("[`{name}`]"), &format!("`{value}`"));
    }
    text
}

fn read(path: &str) -> String {
    fs::read_to_string(crate::repository().join(path)).unwrap()
}

/// Returns the source code of the constant `name`, from its type to the end of its value.
fn constant_source<'a>(code: &'a str, name: &str) -> &'a str {
    let (_, rest) = code.split_once(&format!("const {name}:")).expect(name);
    rest.split_once(";\n").unwrap().0
}

fn string_literals(code: &str) -> Vec<String> {
    code.split('"').skip(1).step_by(2).map(|text| text.replace('\\', "")).collect()
}
