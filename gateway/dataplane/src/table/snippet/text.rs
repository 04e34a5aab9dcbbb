//! Parses the arguments of snippet directives: text with variables, and regular expressions.

use crate::table::template::{self, TemplateVariable};
use crate::table::{ConfigResult, Pattern, Template};

/// Additional built-in variables for the nginx configuration in an Ingress annotation. That
/// configuration can also use the variables of a `Template`. `request::variables` provides the
/// values.
const NGINX_VARIABLES: &str = "connection_upgrade content_length content_type document_uri https ingress_name \
    literal_dollar msec namespace pass_port pass_server_port proxy_add_x_forwarded_for \
    proxy_host proxy_protocol_addr realip_remote_addr \
    proxy_upstream_name request server_port server_protocol service_name service_port the_real_ip";

/// The nginx variables that describe the client's TLS certificate.
const CERTIFICATE_VARIABLES: &str = "ssl_client_escaped_cert ssl_client_fingerprint ssl_client_i_dn \
    ssl_client_s_dn ssl_client_serial ssl_client_verify";

/// A text with variables, as it is written in nginx configuration. Variable names are
/// case-insensitive, and nginx's built-in variables are available.
#[derive(Clone, Debug, Default)]
pub struct Text(pub(crate) Template);

/// A regular expression in an nginx directive. When it matches, its capture groups become variables
/// that other directives can use.
pub(crate) struct CapturingRegex {
    pub(crate) pattern: Pattern,
    /// The number and the name of each named capture group.
    pub(crate) named_groups: Vec<(usize, String)>,
}

impl Text {
    /// Parses a text that may use nginx's built-in variables.
    pub fn parse(text: &str) -> ConfigResult<Self> {
        Self::parse_with_variables(text, &|name| {
            is_set_during_routing(name) || is_set_after_routing(name)
        })
    }

    pub(super) fn parse_with_variables(
        text: &str,
        is_known: &dyn Fn(&str) -> bool,
    ) -> ConfigResult<Self> {
        let known = |name: &str| Some(name.to_ascii_lowercase()).filter(|name| is_known(name));
        Template::split_at_variables(text, &|name| {
            known(name).as_deref().map(TemplateVariable::from_nginx_variable_name)
        })
        .map(Self)
    }

    pub(crate) fn variable_names(&self) -> impl Iterator<Item = &str> {
        self.0.all_variables().filter_map(|name| match name {
            TemplateVariable::OfSnippet(name, _) => Some(name.as_str()),
            _ => None,
        })
    }
}

impl CapturingRegex {
    pub(super) fn new(text: &str, ignores_case: bool) -> ConfigResult<Self> {
        let pattern =
            Pattern::for_snippet(&[if ignores_case { "(?i)" } else { "" }, text].concat())?;
        let named = text.contains('>').then(|| fancy_regex::Regex::new(text).ok()).flatten();
        let names = named.iter().flat_map(|regex| regex.capture_names().enumerate());
        let names = names.filter_map(|(group, name)| Some((group, name?.to_ascii_lowercase())));
        Ok(Self { pattern, named_groups: names.collect() })
    }
}

/// Returns whether `name` is a built-in variable that already has its value while the request is
/// routed.
pub(super) fn is_set_during_routing(name: &str) -> bool {
    let is_nginx = !name.starts_with("body") && !name.starts_with("claim");
    is_listed(NGINX_VARIABLES, name)
        || is_listed(CERTIFICATE_VARIABLES, name)
        || is_nginx && !is_set_after_routing(name) && template::variable_by_name(name).is_some()
}

/// Returns whether `name` is a variable that gets its value only from authentication or from the
/// response.
pub(super) fn is_set_after_routing(name: &str) -> bool {
    name == "remote_user"
        || ["upstream_http_", "upstream_cookie_", "sent_http_"]
            .iter()
            .any(|prefix| name.starts_with(prefix))
}

/// Returns whether `name` is in `list`, whose items are separated by spaces. An item that ends with
/// `*` matches every name with that prefix.
pub(super) fn is_listed(list: &str, name: &str) -> bool {
    list.split(' ')
        .any(|item| item.strip_suffix('*').map_or(item == name, |prefix| name.starts_with(prefix)))
}
