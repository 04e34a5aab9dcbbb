//! Provides the default values of annotations that an Ingress does not set. A default comes from
//! the gateway's settings, or from the dialect of the Ingress.

use crate::settings::{IngressDefaults, Settings};

/// The annotations whose default is the gateway's setting of the same name.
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

/// The source of defaults for one Ingress. It contains the gateway's settings, and the properties
/// of the Ingress that disable some defaults.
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
            // An Ingress with `ssl-passthrough` gets no default body limit, because any limit would
            // turn the passthrough off.
            "proxy-body-size" if !self.passes_tls => {
                value.or((dialect == IngressDefaults::Nginx).then_some("1m"))
            }
            _ => value.filter(|_| DEFAULTED_BY_SETTING.split(' ').any(|listed| listed == name)),
        }
    }

    /// Returns whether a global setting overrides the annotation `name`. Global authentication is
    /// configured only by the settings, so that no annotation can change a part of it.
    pub(super) fn is_set_by_global_auth(self, name: &str) -> bool {
        self.uses_global_auth && EXTERNAL_AUTH.split(' ').any(|global| global == name)
    }
}
