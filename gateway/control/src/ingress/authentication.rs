//! Translates the Ingress annotations for password authentication, and the annotation `satisfy`.
//! That annotation says whether a client must pass all access checks or only one. This module also
//! exempts the paths that need no authentication.
//!
//! Authentication is stored in its own `Policy`, separately from rate limits and size limits. So a
//! path can be exempt from authentication and still keep these limits.

use std::sync::Arc;

use http::header::{AUTHORIZATION, HeaderName};
use skiff_gateway_dataplane::table::policy::{Access, Addresses};
use skiff_gateway_dataplane::table::snippet::{Compiler, Context, Directive, Snippet};
use skiff_gateway_dataplane::table::{
    BasicAuth, ConfigResult, Filter, HeaderEdits, Policy, Route, invalid,
};

use super::access::secret_in_same_namespace;
use super::annotations::Annotations;
use super::external_auth::{self, AuthServer};
use crate::problem::Effect;
use crate::settings::comma_separated_items;
use crate::translation::TranslationContext;

/// The authentication settings of an Ingress. They can differ between its paths, for example
/// because some paths need no authentication.
pub(super) struct Authentication {
    /// The initial authentication policy of every path's route. A path that needs different
    /// settings replaces it with its own policy.
    shared_policy: Arc<Policy>,
    access: Access,
    server: Option<AuthServer>,
    exempt_paths: Vec<String>,
}

impl Authentication {
    /// Reads the authentication annotations, and adds a policy for them to `route`. Returns `None`
    /// if the Ingress has no authentication.
    ///
    /// With `satisfy: any`, a client needs either an allowed IP address or valid credentials. One
    /// policy must then check both, so the lists of allowed and denied addresses are moved from
    /// `limits` into the new policy.
    pub(super) fn from_annotations(
        annotations: &mut Annotations<'_>,
        limits: &mut Policy,
        route: &mut Route,
    ) -> ConfigResult<Option<Self>> {
        let scope = annotations.scope;
        let satisfies_any = annotations.with("satisfy", |text| match text {
            "any" | "all" => Ok(text == "any"),
            _ => Err(invalid!(
                "{text:?} is neither any nor all, which are the only two allowed values"
            )),
        });
        let external = external_auth::read_external_auth(annotations);
        let basic_auth = read_basic_auth(annotations)?;
        let (external, server) = external?.unzip();
        if basic_auth.is_none() && external.is_none() {
            return Ok(None);
        }
        let satisfy_any = (satisfies_any == Some(true)).then(|| Addresses {
            allow: std::mem::take(&mut limits.allow),
            deny: std::mem::take(&mut limits.deny),
        });
        let access = Access { external, satisfy_any, ..Access::default() };
        let name = format!("authentication of {}", scope.key);
        let shared =
            policy_with_access(&Policy { name, basic_auth, ..Policy::default() }, access.clone());
        route.policies.push(shared.clone());
        let exempt_setting = scope
            .settings
            .text_or_empty("no-auth-locations")
            .unwrap_or("/.well-known/acme-challenge");
        let open_paths = comma_separated_items(exempt_setting).map(str::to_owned).collect();
        Ok(Some(Self { shared_policy: shared, access, server, exempt_paths: open_paths }))
    }

    /// Returns whether the host in the annotation `auth-url` is the variable `$host`. Such a URL
    /// works only for Ingress rules that have a host name without a wildcard.
    pub(super) fn needs_exact_host(&self) -> bool {
        self.server.as_ref().and_then(AuthServer::split_at_host_variable).is_some()
    }

    /// Adjusts the authentication policy of `route` for one host and path of an Ingress. It removes
    /// the authentication if the path is exempt. Otherwise, it fills in `$host` in `auth-url`, and
    /// gives the path its own cache of authentication responses.
    pub(super) fn adapt_auth_policy_to_path(
        &self,
        scope: TranslationContext<'_>,
        route: &mut Route,
        host: &str,
        path: &str,
    ) -> ConfigResult<()> {
        let auth_policy =
            route.policies.iter_mut().find(|policy| Arc::ptr_eq(policy, &self.shared_policy));
        let Some(auth_policy) = auth_policy else { return Ok(()) };
        // Some paths need no authentication (the setting `no-auth-locations`). They are compared
        // with the path of the Ingress rule, not with the path of the request. So a rule for `/`
        // requires authentication for all its requests.
        if self.exempt_paths.iter().any(|exempt| path.starts_with(exempt)) {
            let Addresses { allow, deny, .. } = self.access.satisfy_any.clone().unwrap_or_default();
            let name = format!("no-auth-locations of {}", scope.key);
            let mut policy = Policy { name, allow, deny, ..Policy::default() };
            if let Some(external) = &self.access.external {
                // The backend assumes that these headers come from the authentication service, so a
                // client must not be able to send them.
                let snippet = header_clearing_snippet(&external.response_headers);
                policy.edits.snippets.extend(snippet);
            }
            *auth_policy = Arc::new(policy);
            return Ok(());
        }
        let mut access = self.access.clone();
        let mut keeps_authorization_header = self.shared_policy.basic_auth.is_none();
        if let Some(external) = &mut access.external
            && let Some(server) = &self.server
        {
            // With basic authentication, the `Authorization` header contains the client's password,
            // so it is removed before the request is forwarded. But keep the header if the external
            // authentication service sets it, because it then contains that service's value.
            keeps_authorization_header |= external.response_headers.contains(&AUTHORIZATION);
            if server.adapt_subrequest(scope, external, host)? {
                *auth_policy = policy_with_access(&self.shared_policy, access);
            }
        }
        if !keeps_authorization_header {
            let edits = HeaderEdits { remove: vec![AUTHORIZATION], ..HeaderEdits::default() };
            route.filters.push(Filter::RequestHeaders(edits));
        }
        Ok(())
    }
}

/// Builds nginx directives that remove the headers `names` from the client's request, in any
/// spelling. The directives run before a TrafficPolicy adds its own headers. `Authorization` is not
/// removed.
fn header_clearing_snippet(names: &[HeaderName]) -> Option<Arc<Snippet>> {
    let line =
        |name: &HeaderName| Directive::new(&["more_clear_input_headers", &format!("{name}:")]);
    let lines = Vec::from_iter(names.iter().filter(|name| **name != AUTHORIZATION).map(line));
    (!lines.is_empty()).then(|| Arc::new(Compiler::default().compile(&lines, Context::Location)))
}

fn policy_with_access(policy: &Policy, access: Access) -> Arc<Policy> {
    Arc::new(Policy { access, ..policy.clone() })
}

fn read_basic_auth(annotations: &mut Annotations<'_>) -> ConfigResult<Option<BasicAuth>> {
    let scope = annotations.scope;
    match annotations.text("auth-type") {
        None => return Ok(None),
        Some("basic") => {}
        Some(_) => return Err("annotation auth-type: only \"basic\" is supported".into()),
    }
    let realm = annotations.text("auth-realm").unwrap_or("Authentication required");
    let is_map = annotations.text("auth-secret-type") == Some("auth-map");
    let auth = annotations.checked("auth-secret", |name| {
        let secret = secret_in_same_namespace(scope, name)?;
        let file = if is_map {
            let line =
                |(user, hash): (String, Vec<u8>)| [user.as_bytes(), b":", &hash, b"\n"].concat();
            scope.reader.decoded_data(&secret)?.into_iter().flat_map(line).collect()
        } else {
            scope.reader.decoded_entry(&secret, "auth")?
        };
        BasicAuth::from_htpasswd(realm, &String::from_utf8_lossy(&file))
    })?;
    let (auth, skipped) = auth.ok_or(
        "annotation auth-type needs the annotation auth-secret, which specifies the Secret with \
         the passwords",
    )?;
    if let Some(problem) = skipped {
        let error = invalid!("annotation auth-secret: {problem}; the other users can still log in");
        annotations.warn_invalid(Effect::Differs, error);
    }
    Ok(Some(auth))
}

#[cfg(test)]
mod tests {
    use skiff_gateway_dataplane::telemetry::{Question, explain};

    use crate::kind::Kind;
    use crate::tests::Cluster;

    #[test]
    fn a_path_gets_the_access_rules_that_apply_to_it() {
        const CHALLENGE: &str = "/.well-known/acme-challenge/x";
        let basic = "auth-type=basic auth-secret=users";
        let any = &*format!("{basic} satisfy=any allowlist-source-range=10.0.0.0/8");
        let global = "global-auth-url: 'https://login.test'";
        let private = &*format!("{global}, global-auth-ca-secret: gone");
        for (settings, annotations, path, step, expected) in [
            ("", basic, "/", "edit request headers authorization", true),
            ("", basic, CHALLENGE, "basic authentication", false),
            ("no-auth-locations: ''", basic, CHALLENGE, "basic authentication", true),
            ("", any, "/", "client addresses", false),
            ("", any, CHALLENGE, "client addresses", true),
            ("", "auth-tls-secret=gone", "/other", "auth-tls", true),
            ("", "auth-tls-secret=gone app-root=/a", "/", "auth-tls", true),
            ("", "auth-tls-secret=gone", CHALLENGE, "auth-tls", false),
            ("", "auth-tls-secret=gone auth-tls-verify-client=off", "/", "auth-tls", false),
            (
                "",
                "auth-url=http://a.test auth-response-headers=user",
                CHALLENGE,
                "nginx directives",
                true,
            ),
            (global, "", "/", "external authentication", true),
            (global, "enable-global-auth=false", "/", "external authentication", false),
            (global, "enable-global-auth=False", "/", "external authentication", false),
            (global, "enable-global-auth=0", "/", "external authentication", false),
            (global, "enable-global-auth=off", "/", "external authentication", true),
            (global, "enable-global-auth=no", "/", "external authentication", true),
            (private, "", "/", "refuse", true),
        ] {
            let mut cluster = Cluster::default();
            cluster.put(
                Kind::ConfigMap,
                "kube-system/skiff-gateway",
                &format!("data: {{{settings}}}"),
            );
            // The value of `auth` is `a:{PLAIN}b` in Base64.
            cluster.put(Kind::Secret, "a/users", "data: {auth: YTp7UExBSU59Yg==}");
            cluster.put_ingress("a/first", "", "/other");
            cluster.put_ingress("a/second", annotations, path);
            let url = format!("http://shop.test{path}");
            let question = Question { method: "GET".into(), url, headers: Vec::new() };
            let steps = explain(&cluster.node_table(), &question).unwrap().remove(0).steps;
            let has = |text: &str| steps.iter().any(|(_, found)| found.contains(text));
            assert_eq!(
                (has("Ingress a/"), has(step)),
                (true, expected),
                "{annotations} {path}: {steps:?}"
            );
        }
    }
}
