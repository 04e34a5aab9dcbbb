//! Translates the annotations and settings that modify requests and responses: nginx configuration
//! snippets, headers, HSTS, error pages and mirroring.
//!
//! If ingress-nginx turns an annotation or setting into an nginx directive, Skiff creates the same
//! directive. Each value stays inside its own directive. So a user cannot add further directives
//! through a `;` in a value.

use std::sync::Arc;

use http::{HeaderValue, StatusCode};
use skiff_gateway_dataplane::table::policy::{Compression, Edits, Mirror};
use skiff_gateway_dataplane::table::snippet::{Compiler, Context, Directive, Snippet, Text};
use skiff_gateway_dataplane::table::{ConfigError, ConfigResult, Upstream, Within as _, invalid};

use super::annotations::{Annotations, Variables};
use crate::isolation::Purpose;
use crate::kind::{Kind, ObjectKey};
use crate::problem::Effect;
use crate::references::resolve_permitted_reference;
use crate::resources::Reference;
use crate::resources::service::{PortRef, Service};
use crate::settings::{IngressDefaults, comma_separated_items};
use crate::translation::TranslationContext;

/// The changes that the proxy makes to the requests and responses of one Ingress, such as added
/// headers. They come from the Ingress's annotations and from the gateway's ConfigMap.
#[derive(Default)]
pub(super) struct PlannedEdits {
    /// The changes to requests and responses that apply only to the routes of this Ingress, not to
    /// whole hosts.
    pub(super) route_edits: Edits,
    /// The text and the compiled form of the annotation `server-snippet`, which applies to whole
    /// hosts.
    pub(super) server_snippet: Option<(String, Arc<Snippet>)>,
    /// An error for each access rule that cannot be enforced.
    pub(super) errors: Vec<ConfigError>,
}

struct EditsBuilder<'a, 'b> {
    scope: TranslationContext<'b>,
    annotations: &'a mut Annotations<'b>,
    compiler: Compiler,
    planned: PlannedEdits,
}

/// Reads all annotations and settings that modify requests and responses. `cors` contains the nginx
/// directives that were generated for the CORS annotations. They run before the directives in the
/// user's snippets.
pub(super) fn plan_request_and_response_edits(
    annotations: &mut Annotations<'_>,
    cors: &[Directive],
) -> PlannedEdits {
    let scope = annotations.scope;
    let mut builder = EditsBuilder {
        scope,
        annotations,
        compiler: Compiler::default(),
        planned: PlannedEdits::default(),
    };
    builder.read_global_settings();
    builder.read_gzip_settings();
    builder.add_location_directives("annotation enable-cors", cors);
    builder.read_proxy_directives();
    builder.read_snippets();
    builder.read_custom_headers();
    builder.read_error_pages();
    builder.read_request_mirroring_annotations();
    builder.annotations.variables = Variables::new(builder.compiler).into();
    builder.planned
}

impl EditsBuilder<'_, '_> {
    fn read_global_settings(&mut self) {
        let settings = self.scope.settings;
        if settings.flag("hsts").unwrap_or(self.annotations.dialect == IngressDefaults::Nginx) {
            let part =
                |key, default, text| if settings.flag(key).unwrap_or(default) { text } else { "" };
            let parts = [
                "max-age=",
                settings.text("hsts-max-age").unwrap_or("31536000"),
                part("hsts-include-subdomains", true, "; includeSubDomains"),
                part("hsts-preload", false, "; preload"),
            ];
            self.planned.route_edits.hsts = HeaderValue::try_from(parts.concat()).ok();
        }
        self.planned.route_edits.refuses_trace = self.annotations.dialect == IngressDefaults::Nginx;
        self.planned.route_edits.https_status =
            settings.parsed("http-redirect-code").filter(StatusCode::is_redirection);
        let hidden = comma_separated_items(settings.text("hide-headers").unwrap_or_default());
        let hidden =
            Vec::from_iter(hidden.map(|name| Directive::new(&["proxy_hide_header", name])));
        self.add_location_directives("setting hide-headers", &hidden);
        for (name, context) in
            [("add-headers", Context::Http), ("proxy-set-headers", Context::Location)]
        {
            let Some(key) = settings.referenced_object(name, Kind::ConfigMap) else { continue };
            let line = |name: &str, value: &str| {
                Ok(match context {
                    Context::Http => response_header_directive(name, value),
                    _ => Directive::new(&["proxy_set_header", name, value]),
                })
            };
            let origin = format!("setting {name}");
            match self.read_headers_from_config_map(&key, &line).within(&origin) {
                Ok(lines) => self.add_directives(context, &origin, &lines),
                Err(error) => self.annotations.ignore_invalid_value(error),
            }
        }
    }

    fn read_proxy_directives(&mut self) {
        for (name, header) in
            [("upstream-vhost", "Host"), ("x-forwarded-prefix", "X-Forwarded-Prefix")]
        {
            if let Some(value) = self.annotations.with(name, Ok) {
                self.add_location_directives(
                    &format!("annotation {name}"),
                    &[Directive::new(&["proxy_set_header", header, value])],
                );
            }
        }
        let [from, to, domain, path] = [
            "proxy-redirect-from",
            "proxy-redirect-to",
            "proxy-cookie-domain",
            "proxy-cookie-path",
        ]
        .map(|name| {
            self.annotations.with(name, Ok).filter(|text| !matches!(*text, "off" | "default"))
        });
        for (name, arguments) in [
            ("proxy-redirect", from.zip(to).map(|(from, to)| format!("{from} {to}"))),
            ("proxy-cookie-domain", domain.map(str::to_owned)),
            ("proxy-cookie-path", path.map(str::to_owned)),
        ] {
            let Some(arguments) = arguments else { continue };
            // Parse the annotation's value as the arguments of an nginx directive, because it may
            // contain quotes. A value with `;` could inject another directive, so accept the result
            // only if it is exactly one directive.
            match Directive::parse(&format!("{} {arguments}", name.replace('-', "_"))) {
                Ok(directives) if directives.len() == 1 => {
                    self.add_location_directives(&format!("annotation {name}"), &directives)
                }
                _ => self.annotations.ignore_invalid_value(invalid!(
                    "annotation {name}: {arguments:?} must consist of a text and its replacement"
                )),
            }
        }
    }

    fn read_snippets(&mut self) {
        let settings = self.scope.settings;
        let [server, location] =
            ["server-snippet", "configuration-snippet"].map(|name| self.annotations.text(name));
        let auth = self.annotations.peek("auth-url").and(self.annotations.peek("auth-snippet"));
        let is_forbidden = settings.flag("allow-snippet-annotations") == Some(false)
            && server.or(location).or(auth).is_some();
        if is_forbidden {
            let error = invalid!(
                "snippet annotations are not allowed, because the setting \
                 allow-snippet-annotations forbids them"
            );
            self.planned.errors.push(error);
        }
        // The setting `allow-snippet-annotations` can forbid snippets. But a `server-snippet` may
        // restrict access to the whole host, including other Ingresses, so it is not safe to ignore
        // it. Replace it with a snippet that rejects all requests.
        let server_text = server.map(|text| if is_forbidden { "return 503;" } else { text });
        let location = location.filter(|_| !is_forbidden);
        let [global_server, server, location, global_location] = [
            ("setting server-snippet", settings.text("server-snippet"), Context::Server),
            ("annotation server-snippet", server_text, Context::Server),
            ("annotation configuration-snippet", location, Context::Location),
            ("setting location-snippet", settings.text("location-snippet"), Context::Location),
        ]
        .map(|(origin, text, context)| {
            let snippet = self.compiler.compile_text(text?, context);
            self.report_unsupported_nginx_directives(origin);
            Some(Arc::new(snippet))
        });
        self.planned.server_snippet = server_text.map(str::to_owned).zip(server);
        self.planned
            .route_edits
            .snippets
            .extend([global_server, location, global_location].into_iter().flatten());
    }

    /// Reads the response headers from the ConfigMap in the annotation `custom-headers`. As in
    /// ingress-nginx, the Ingress rejects all requests if the ConfigMap is missing, because it may
    /// contain security headers.
    fn read_custom_headers(&mut self) {
        let Some(text) = self.annotations.text("custom-headers") else { return };
        let TranslationContext { key, reader, .. } = self.scope;
        let (namespace, name) = text.split_once('/').unwrap_or((&key.namespace, text));
        let reference = Reference {
            namespace: Some(namespace.to_owned()),
            name: name.to_owned(),
            ..Reference::default()
        };
        let allowed = self.scope.settings.text("global-allowed-response-headers");
        let line = |name: &str, value: &str| {
            if allowed.is_some_and(|allowed_names| {
                !comma_separated_items(allowed_names)
                    .any(|allowed_name| allowed_name.eq_ignore_ascii_case(name))
            }) {
                return Err(invalid!(
                    "the header {name} is not listed in the setting \
                     global-allowed-response-headers"
                ));
            }
            Ok(response_header_directive(name, &value.replace('$', "$$")))
        };
        let lines = resolve_permitted_reference(reader, key, &reference, &[Kind::ConfigMap], "")
            .map_err(|problem| problem.message.into())
            .and_then(|key| self.read_headers_from_config_map(&key, &line));
        match lines.within("annotation custom-headers") {
            Ok(lines) => self.add_location_directives("annotation custom-headers", &lines),
            Err(error) => self.planned.errors.push(error),
        }
    }

    /// Reads the ConfigMap `key`. Each entry is a header name with its value, and is converted into
    /// an nginx directive that sets this header. A directive is a statement in nginx's
    /// configuration.
    fn read_headers_from_config_map(
        &self,
        key: &ObjectKey,
        to_directive: &dyn Fn(&str, &str) -> ConfigResult<Directive>,
    ) -> ConfigResult<Vec<Directive>> {
        let data = self.scope.reader.decoded_data(key)?;
        if data.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>() > 32 << 10 {
            return Err(invalid!("{key} has more than 32 KiB of headers, which is the limit"));
        }
        data.iter()
            .map(|(name, value)| to_directive(name, String::from_utf8_lossy(value).trim()))
            .collect()
    }

    fn read_gzip_settings(&mut self) {
        let settings = self.scope.settings;
        self.planned.route_edits.compression =
            (settings.flag("use-gzip") == Some(true)).then(|| {
                // nginx always compresses HTML, even if `gzip-types` does not list it.
                let types = settings.text("gzip-types").map(|types| format!("text/html {types}"));
                let level = settings.parsed("gzip-level");
                let min_bytes = settings.parsed("gzip-min-length");
                Arc::new(Compression::new(level, min_bytes, types.as_deref()))
            });
    }

    fn read_error_pages(&mut self) {
        let TranslationContext { key, reader, services, .. } = self.scope;
        let edits = &mut self.planned.route_edits;
        edits.default_backend = self.annotations.with("default-backend", |name| {
            let key = ObjectKey::new(Kind::Service, &key.namespace, name);
            let service: Service = reader.get(&key).unwrap_or_default();
            let first_port = PortRef::from(service.spec.ports.first().map(|port| port.port));
            Ok(services.resolve(reader, &key, &first_port, "TCP")?.0)
        });
        let status = |code: &str| {
            let status = code.parse::<StatusCode>().ok().filter(|status| status.as_u16() >= 300);
            status.ok_or_else(|| invalid!("{code:?} is not an HTTP status code of 300 or higher"))
        };
        edits.error_statuses = self
            .annotations
            .with("custom-http-errors", |codes| comma_separated_items(codes).map(status).collect())
            .unwrap_or_default();
        edits.keeps_backend_errors =
            self.annotations.flag("disable-proxy-intercept-errors") == Some(true);
    }

    fn read_request_mirroring_annotations(&mut self) {
        let TranslationContext { reader, services, .. } = self.scope;
        let mirror = self.annotations.with("mirror-target", |url| {
            let mirror = parse_mirror_url(url, &self.compiler)?;
            let isolation = &services.isolation;
            isolation
                .add_address_check(reader, &mirror.upstream, None, Purpose::Forwarding)
                .map(|()| mirror)
        });
        let Some(mut mirror) = mirror else { return };
        let host = self.annotations.with("mirror-host", |text| self.compiler.value(text));
        mirror.host = host.unwrap_or(mirror.host);
        mirror.omits_body = self.annotations.flag("mirror-request-body") == Some(false);
        self.planned.route_edits.mirror = Some(Box::new(mirror));
    }

    fn add_location_directives(&mut self, origin: &str, directives: &[Directive]) {
        self.add_directives(Context::Location, origin, directives);
    }

    fn add_directives(&mut self, context: Context, origin: &str, directives: &[Directive]) {
        if !directives.is_empty() {
            let snippet = self.compiler.compile(directives, context);
            self.planned.route_edits.snippets.push(Arc::new(snippet));
            self.report_unsupported_nginx_directives(origin);
        }
    }

    /// Reports the lines of nginx configuration that Skiff could not compile. There may be hundreds
    /// of them, so they are combined into at most two warnings. One warning lists the lines that
    /// cause requests to be rejected, and the other lists the ignored lines.
    fn report_unsupported_nginx_directives(&mut self, origin: &str) {
        let notes = std::mem::take(&mut self.compiler.notes);
        let [closing, ignored] = [true, false].map(|closes| {
            let lines = notes.iter().filter(|note| note.closes == closes).take(8);
            Vec::from_iter(lines.map(|note| note.message.as_str())).join("; ")
        });
        if !closing.is_empty() {
            let error = invalid!(
                "{origin}: {closing}; this may be an access rule, so the requests in its block \
                 get a 503; see docs/reference/ingress.md#snippets"
            );
            self.annotations.warn_invalid(Effect::Closed, error);
        }
        if !ignored.is_empty() {
            self.annotations.warn_no_effect(format!("a part of {origin} has no effect: {ignored}"));
        }
    }
}

fn response_header_directive(name: &str, value: &str) -> Directive {
    Directive::new(&["more_set_headers", &format!("{name}: {value}")])
}

/// Parses the URL of a mirror, such as `https://test.example$request_uri`. The host must not
/// contain variables, so that a request cannot choose the server.
fn parse_mirror_url(url: &str, compiler: &Compiler) -> ConfigResult<Mirror> {
    let after_scheme = url.split_once("://").map_or("", |(_, after_scheme)| after_scheme);
    let target = after_scheme.trim_start_matches(|c| c != '/' && c != '$');
    let starts_with_path =
        ["/", "$request_uri", "$uri"].iter().any(|start| target.starts_with(start));
    if !(target.is_empty() || starts_with_path) {
        return Err("the host in the URL cannot have variables".into());
    }
    let (upstream, _) = Upstream::from_url(&url[..url.len() - target.len()], None)?;
    let target = compiler.value(if target.is_empty() { "$request_uri" } else { target })?;
    let name = upstream.name.as_str();
    let host =
        name.rsplit_once(':').filter(|_| !name.ends_with(']')).map_or(name, |(host, _)| host);
    let host = Text::parse(host)?;
    Ok(Mirror { upstream, target, host, omits_body: false })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::Cluster;
    use crate::tests::closed::{RequestOutcome, simulate_request};

    #[test]
    fn the_gzip_settings_reach_an_existing_ingress() {
        let tuned = "use-gzip: 'true', gzip-level: '5', gzip-min-length: '9', gzip-types: a/b";
        let mut cluster = Cluster::default();
        cluster.put_ingress("a/i", "", "/");
        for (settings, expected) in [
            ("use-gzip: 'true'", Some(Compression::new(None, None, None))),
            (tuned, Some(Compression::new(Some(5), Some(9), Some("text/html a/b")))),
            ("gzip-level: '5'", None),
        ] {
            let data = format!("data: {{{settings}}}");
            cluster.put(Kind::ConfigMap, "kube-system/skiff-gateway", &data);
            let listener = &cluster.model.frontends[0].ports[0].listeners()[0];
            let skiff_gateway_dataplane::table::Serves::Http(routes) = &listener.serves else {
                panic!()
            };
            let mut policies = routes.iter().flat_map(|route| &route.policies);
            let compression = policies.find_map(|policy| policy.edits.compression.as_ref());
            assert_eq!(format!("{compression:?}"), format!("{expected:?}"), "{settings}");
        }
    }

    #[test]
    fn annotations_have_the_variables_of_snippets() {
        use skiff_gateway_dataplane::telemetry::{Question, explain};

        for (annotations, expected) in [
            ("rewrite-target=http://o.x/of/$ingress_name", "/of/i"),
            ("temporal-redirect=/of/$A configuration-snippet=set\t$a\t$host;", "/of/h.x"),
        ] {
            let mut cluster = Cluster::default();
            cluster.put(Kind::Service, "a/web", "spec: {ports: [{port: 80}]}");
            assert_eq!(cluster.put_ingress("a/i", annotations, "/z"), "");
            let url = "http://h.x/z".to_owned();
            let question = Question { method: "GET".into(), url, headers: Vec::new() };
            let explanation = explain(&cluster.node_table(), &question).unwrap().remove(0);
            let actual = format!("{:?} {}", explanation.steps, explanation.outcome);
            assert!(actual.contains(expected), "{actual}");
        }
    }

    #[test]
    fn access_rules_are_enforced_or_reject_requests_and_other_mistakes_are_reported() {
        #[rustfmt::skip]
        let cases = [
            ("", "service-upstream=true proxy-buffer-size=8k enable-modsecurity=false", false, ""),
            ("", "enable-modsecurity=true", true, "cannot enforce"),
            ("", "server-snippet=location\t/z{deny\tall;}", true, ""),
            ("", "server-snippet=location\t/y{auth_basic\tx;}", false, "get a 503"),
            ("", "configuration-snippet=sub_filter\ta\tb;", false, "has no effect"),
            ("", "configuration-snippet=deny\tall; ssl-passthrough=true", true, "would bypass"),
            ("", "proxy-cookie-path=/\t/;deny\tall", false, "this value is ignored"),
            ("", "upstream-vhost=$service_name.$namespace mirror-target=http://m.test$request_uri", false, ""),
            ("", "mirror-target=http://m.$http_a/", false, "cannot have variables"),
            ("", "default-backend=web custom-http-errors=404,503", false, ""),
            ("", "custom-headers=missing", true, "does not exist"),
            ("", "custom-headers=b/headers", true, "ReferenceGrant"),
            ("", "auth-url=http://a.test auth-snippet=proxy_set_header\tA\t$host;", false, ""),
            ("", "auth-url=http://a.test auth-snippet=deny\tall;", true, "auth-snippet"),
            ("", "allowlist-source-range=0.0.0.0/0 whitelist-source-range=0.0.0.0/0", false, ""),
            ("", "configuration-snippet=set\t$a\t1; auth-url=http://a.test/$a upstream-hash-by=$a", false, ""),
            ("", "auth-url=http://a.test/$a", true, "unknown variable"),
            ("", "canary=yes", true, "neither true nor false"),
            ("ingress-nginx-defaults: 'true'", "enable-cors=true cors-allow-origin=https://*.a,http://b", false, ""),
            ("allow-snippet-annotations: 'false'", "server-snippet=gzip\ton;", true, "forbids"),
            ("allow-snippet-annotations: 'false'", "auth-url=http://a.test auth-snippet=gzip\ton;", true, "forbids"),
            ("location-snippet: 'deny all;'", "", true, ""),
            ("whitelist-source-range: x", "", true, "503"),
            ("force-ssl-redirect: 'true'", "", true, ""),
            ("force-ssl-redirect: 'true'", "force-ssl-redirect=no", true, "ignored"),
            ("force-ssl-redirect: 'true'", "force-ssl-redirect=false", false, ""),
            ("force-ssl-redirect: 'true', no-tls-redirect-locations: /z", "", false, ""),
            ("global-auth-url: x", "", true, "auth-url"),
            ("global-auth-url: x", "enable-global-auth=false", false, ""),
        ];
        for (settings, annotations, is_refused, warning) in cases {
            let mut cluster = Cluster::default();
            cluster.put(
                Kind::ConfigMap,
                "kube-system/skiff-gateway",
                &format!("data: {{{settings}}}"),
            );
            cluster.put(Kind::Service, "a/web", "spec: {ports: [{port: 80}]}");
            let warnings = cluster.put_ingress("a/i", annotations, "/z");
            let case = format!("{settings} {annotations}: {warnings}");
            assert!(
                warnings.contains(warning) && warnings.is_empty() == warning.is_empty(),
                "{case}"
            );
            let answer = simulate_request(&cluster.node_table(), "http://h.x/z");
            assert_eq!(matches!(answer, RequestOutcome::Status(_)), is_refused, "{case}");
        }
    }
}
