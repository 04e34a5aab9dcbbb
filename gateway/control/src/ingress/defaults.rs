//! Provides the default values of annotations that an Ingress does not set. A default comes from
//! the gateway's settings. Otherwise, it depends on whether the Ingress uses Skiff's defaults or
//! those of ingress-nginx.

use crate::settings::{IngressDefaults, Settings};

/// These annotations take their default from the gateway's setting of the same name.
const DEFAULTED_BY_SETTING: &str = "ssl-redirect force-ssl-redirect denylist-source-range load-balance \
    custom-http-errors disable-proxy-intercept-errors proxy-connect-timeout proxy-read-timeout \
    proxy-send-timeout proxy-next-upstream proxy-next-upstream-tries proxy-next-upstream-timeout \
    proxy-request-buffering proxy-cookie-domain proxy-cookie-path proxy-redirect-from \
    relative-redirects proxy-redirect-to";

/// The annotations for external authentication. Each has a corresponding setting, whose name has
/// the prefix `global-`.
const EXTERNAL_AUTH: &str = "auth-url auth-method auth-signin auth-signin-redirect-param \
    auth-response-headers auth-request-redirect auth-snippet auth-cache-key auth-cache-duration \
    auth-always-set-cookie";

/// Looks up the default values for the annotations that one Ingress does not set. The values come
/// from the gateway's settings. The boolean fields describe the Ingress, and decide which of these
/// settings apply to it.
#[derive(Clone, Copy)]
pub(super) struct AnnotationDefaults<'a> {
    pub(super) settings: &'a Settings,
    pub(super) has_allowlist: bool,
    pub(super) uses_global_auth: bool,
    pub(super) passes_tls: bool,
}

impl<'a> AnnotationDefaults<'a> {
    pub(super) fn default_value(self, name: &str, dialect: IngressDefaults) -> Option<&'a str> {
        let value = self.settings.text(name);
        match name {
            _ if self.is_set_by_global_auth(name) => self.settings.text(&format!("global-{name}")),
            "allowlist-source-range" | "whitelist-source-range" if !self.has_allowlist => value,
            // With `ssl-passthrough`, the gateway does not decrypt requests, so it cannot limit
            // their size. Skiff turns the passthrough off if there is a limit. So such an Ingress
            // gets no default limit.
            "proxy-body-size" if !self.passes_tls => {
                value.or((dialect == IngressDefaults::Nginx).then_some("1m"))
            }
            _ => value.filter(|_| DEFAULTED_BY_SETTING.split(' ').any(|listed| listed == name)),
        }
    }

    /// Returns whether the value of the annotation `name` comes from a cluster-wide `global-auth-*`
    /// setting instead of the Ingress. If an Ingress uses the cluster-wide authentication, it must
    /// not be able to change any part of it.
    pub(super) fn is_set_by_global_auth(self, name: &str) -> bool {
        self.uses_global_auth && EXTERNAL_AUTH.split(' ').any(|global| global == name)
    }
}
