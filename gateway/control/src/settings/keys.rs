//! The keys that Skiff supports in the gateway's ConfigMap `kube-system/skiff-gateway`, and the
//! formats of their values.

use super::{parse_flag, parse_ip_ranges};

/// The format that the value of a setting must have.
#[derive(Clone, Copy)]
pub(super) enum Form {
    Flag,
    Number,
    Size,
    Ranges,
    /// Any text. The code that uses the setting validates the value.
    Text,
}

/// The keys of the gateway's ConfigMap that Skiff supports, grouped by the format of their values.
/// The keys of a group are separated by spaces.
pub(super) const OBEYED: [(Form, &str); 5] = [
    (
        Form::Flag,
        "ingress-nginx-defaults share-ingress-address exclusive-hosts \
         use-forwarded-headers use-proxy-protocol enable-real-ip \
         compute-full-forwarded-for ssl-redirect force-ssl-redirect hsts \
         hsts-include-subdomains hsts-preload use-gzip proxy-request-buffering \
         retry-non-idempotent global-auth-always-set-cookie allow-snippet-annotations \
         enable-underscores-in-headers disable-proxy-intercept-errors \
         relative-redirects proxy-add-original-uri-header",
    ),
    (
        Form::Number,
        "hsts-max-age http-redirect-code gzip-level gzip-min-length proxy-connect-timeout \
         proxy-read-timeout proxy-send-timeout proxy-next-upstream-tries \
         proxy-next-upstream-timeout limit-req-status-code limit-conn-status-code",
    ),
    (Form::Size, "proxy-body-size"),
    (
        Form::Ranges,
        "proxy-real-ip-cidr whitelist-source-range allowlist-source-range denylist-source-range",
    ),
    (
        Form::Text,
        "default-ssl-certificate forwarded-for-header gzip-types add-headers proxy-set-headers \
         server-snippet location-snippet \
         hide-headers custom-http-errors proxy-next-upstream load-balance proxy-cookie-path \
         proxy-cookie-domain proxy-redirect-from proxy-redirect-to no-tls-redirect-locations \
         no-auth-locations global-auth-url global-auth-method global-auth-signin \
         global-auth-signin-redirect-param global-auth-response-headers \
         global-auth-request-redirect global-auth-snippet global-auth-cache-key \
         global-auth-cache-duration global-auth-ca-secret global-allowed-response-headers \
         forwarded-host-header",
    ),
];

/// Some keys of ingress-nginx's ConfigMap only tune nginx's processes and buffers. Skiff ignores
/// keys with these prefixes without a warning.
const HARMLESS: &str = "worker- max-worker- map-hash- server-name-hash- proxy-headers-hash- \
    variables-hash- proxy-buffer proxy-busy-buffers- proxy-max-temp- client-body-buffer- \
    client-header-buffer- grpc-buffer- ssl-buffer- upstream-keepalive- lua-shared-dicts \
    reuse-port enable-multi-accept enable-aio-write enable-serial-reloads server-tokens \
    service-upstream";

/// ConfigMap keys of ingress-nginx whose behavior is fixed in Skiff, each with the value that
/// describes this behavior. Skiff accepts that value, and warns about any other value.
const FIXED: [(&str, &str); 7] = [
    ("annotations-risk-level", "Critical"),
    ("strict-validate-path-type", "false"),
    ("allow-backend-server-header", "true"),
    ("ssl-protocols", "TLSv1.2 TLSv1.3"),
    ("use-http2", "true"),
    ("enable-brotli", "false"),
    ("enable-ocsp", "false"),
];

/// The keys of the gateway's ConfigMap that affect access control. If Skiff ignored one of them, it
/// could accept requests that should be rejected.
///
/// For example, without `use-forwarded-headers`, an allow-list would check the address of a proxy
/// instead of the client's address. Without `bind-address`, the gateway would listen on more
/// addresses than the user wants.
const GUARDS: &str = "whitelist-source-range allowlist-source-range denylist-source-range \
    block-cidrs block-user-agents block-referers enable-modsecurity enable-owasp-modsecurity-crs \
    proxy-real-ip-cidr use-forwarded-headers enable-real-ip allow-snippet-annotations bind-address \
    exclusive-hosts";

/// An unknown key with one of these prefixes is probably a misspelled or newer access rule, so it
/// is treated like the keys in [`GUARDS`].
const GUARD_PREFIXES: &str = "allowlist allow-list whitelist white-list denylist deny-list \
    blacklist block auth- global-auth-ur bind-address exclusive-host";

/// The prefixes of the nginx directives that can reject a request.
const REJECTING_DIRECTIVES: &str =
    "deny return auth_ internal limit_except ssl_verify access_by rewrite_by modsecurity include";

impl Form {
    /// Returns the format of a setting's value, or `None` if the setting is not supported.
    pub(super) fn for_setting(name: &str, value: &str) -> Option<Self> {
        let obeyed = OBEYED.iter().find(|(_, keys)| keys.split(' ').any(|key| key == name));
        let is_harmless = starts_with_any(name, HARMLESS) || FIXED.contains(&(name, value));
        obeyed.map(|(form, _)| *form).or(is_harmless.then_some(Self::Text))
    }

    /// If `value` does not have this format, returns a description of a valid value. An empty value
    /// is always valid.
    pub(super) fn describe_format_if_value_invalid(self, value: &str) -> Option<&'static str> {
        let (is_valid, expected) = match self {
            Self::Flag => (parse_flag(value).is_some(), "true or false"),
            Self::Number => (value.parse::<u32>().is_ok(), "a whole number"),
            Self::Size => {
                let number = value.strip_suffix(['k', 'K', 'm', 'M', 'g', 'G']).unwrap_or(value);
                (number.parse::<u64>().is_ok(), "a size such as 8m")
            }
            Self::Ranges => (
                parse_ip_ranges(value).is_some_and(|list| !list.is_empty()),
                "a comma-separated list of addresses or ranges",
            ),
            Self::Text => return None,
        };
        (!is_valid && !value.is_empty()).then_some(expected)
    }
}

/// Returns whether this setting affects access control, so that ignoring it could let in a request
/// that should be rejected.
pub(super) fn affects_access_control(name: &str, value: &str) -> bool {
    if name == "http-snippet" {
        return can_reject_requests(value);
    }
    let spelling = name.to_ascii_lowercase().replace('_', "-");
    (GUARDS.split(' ').any(|key| key == name) || starts_with_any(&spelling, GUARD_PREFIXES))
        && !value.is_empty()
        && parse_flag(value) != Some(false)
}

/// Returns whether an nginx configuration snippet has a directive that can reject a request.
pub(crate) fn can_reject_requests(snippet: &str) -> bool {
    let mut directives = snippet.split([';', '{', '}', '\n']).map(str::trim_start);
    directives.any(|directive| {
        starts_with_any(directive.trim_start_matches(['"', '\'']), REJECTING_DIRECTIVES)
    })
}

fn starts_with_any(text: &str, prefixes: &str) -> bool {
    prefixes.split(' ').any(|prefix| text.starts_with(prefix))
}
