//! Writes a configuration for a plain nginx, with the directives that ingress-nginx generates for
//! an Ingress.
//!
//! Left out: all features that need Lua or additional modules, such as TLS redirects, CORS and
//! canaries.

use std::cmp::Reverse;
use std::net::SocketAddr;

use super::{HostsWithRules, IngressRule};
use crate::json::Json as _;

const MAIN_DIRECTIVES: &str =
    "daemon off; master_process off; pid pid; error_log stderr emerg; events {}";
const HTTP_DIRECTIVES: &str = "access_log off; port_in_redirect off; default_type text/html;
    client_body_temp_path t; proxy_temp_path t; fastcgi_temp_path t; uwsgi_temp_path t; scgi_temp_path t;
    proxy_http_version 1.1; proxy_buffering off;
    map $http_upgrade $connection_upgrade { default upgrade; '' ''; }
    map $http_x_request_id $req_id { default $http_x_request_id; '' $request_id; }";

const CLIENT_HEADERS: &str =
    "X-Request-ID $req_id, X-Real-IP $remote_addr, X-Forwarded-For $remote_addr";
const BACKEND_HEADERS: &str = "Upgrade $http_upgrade, Connection $connection_upgrade, Proxy '',
    X-Forwarded-Host $http_host, X-Forwarded-Port 80, X-Forwarded-Proto $scheme,
    X-Forwarded-Scheme $scheme, X-Scheme $scheme, X-Original-Forwarded-For $http_x_forwarded_for,
    X-Original-Forwarded-Host $http_x_forwarded_host";
const AUTH_HEADERS: &str =
    "Content-Length '', X-Forwarded-Proto '', X-Original-Method $request_method,
    X-Original-URL $scheme://$http_host$request_uri, X-Auth-Request-Redirect $request_uri,
    X-Sent-From nginx-ingress-controller";

pub(super) fn render_config(address: SocketAddr, sites: &HostsWithRules<'_>) -> String {
    let servers = sites.iter().map(|(host, rules)| {
        format!(
            "server {{ listen {address}; server_name {host};\n{} }}\n",
            render_server_block(rules)
        )
    });
    format!("{MAIN_DIRECTIVES} http {{ {HTTP_DIRECTIVES}\n{} }}", String::from_iter(servers))
}

fn render_server_block(rules: &[IngressRule<'_>]) -> String {
    let is_regex = |rule: &IngressRule<'_>| {
        rule.annotation_value("use-regex").or(rule.annotation_value("rewrite-target")).is_some()
    };
    let mut text = String::new();
    let mut locations = Vec::new();
    for rule in rules {
        text += &rule.server_directives();
        let is_split = rule.path_type == "Prefix" && rule.path != "/" && !is_regex(rule);
        if is_split {
            locations.push((
                format!("{}/", rule.path.trim_end_matches('/')),
                false,
                rule.location_directives(),
            ));
        }
        locations.push((
            rule.path.to_owned(),
            is_split || rule.path_type == "Exact",
            rule.location_directives(),
        ));
    }
    if rules.iter().all(|rule| rule.path != "/") {
        locations.push(("/".to_owned(), false, "return 404;".to_owned()));
    }
    locations.sort_by_key(|(path, ..)| Reverse((path.len(), path.clone())));
    for (path, is_exact, lines) in locations {
        let start = match (rules.iter().any(is_regex), is_exact) {
            (true, _) => "~* \"^",
            (_, true) => "= \"",
            _ => "\"",
        };
        text += &format!("location {start}{path}\" {{ {lines} }}\n");
    }
    text
}

fn proxy_header_directives(extra_headers: &str) -> String {
    let pairs = extra_headers.split(',').chain(CLIENT_HEADERS.split(','));
    Vec::from_iter(pairs.map(|pair| format!("proxy_set_header {pair};"))).concat()
}

impl IngressRule<'_> {
    fn annotation_value(&self, annotation: &str) -> Option<&str> {
        self.annotations[annotation].as_str()
    }

    /// Takes pairs of an annotation and a template. Joins the templates of the annotations that are
    /// set, and replaces `%` in each by the annotation's value.
    fn fill_templates(&self, lines: &[(&str, &str)]) -> String {
        lines
            .iter()
            .filter_map(|(name, line)| Some(line.replace('%', self.annotation_value(name)?)))
            .collect()
    }

    fn server_directives(&self) -> String {
        let id = self.backend.port();
        let headers = proxy_header_directives(AUTH_HEADERS);
        let auth = format!(
            "location = /_auth{id} {{ internal; proxy_pass_request_body off; {headers} set \
             $target %; proxy_pass $target; }}"
        );
        self.fill_templates(&[
            ("server-snippet", "%"),
            ("app-root", "if ($uri = /) { return 302 $scheme://$http_host%; }"),
            ("auth-url", &auth),
            (
                "auth-signin",
                &format!(
                    "location @signin{id} {{ add_header Set-Cookie $auth_cookie; return 302 %; }}"
                ),
            ),
        ])
    }

    fn location_directives(&self) -> String {
        let id = self.backend.port();
        let variable = self.annotations["auth-response-headers"].text().replace('-', "_");
        let auth = format!(
            "auth_request /_auth{id}; auth_request_set $auth_cookie $upstream_http_set_cookie; \
             add_header Set-Cookie $auth_cookie;"
        );
        let lines = self.fill_templates(&[
            ("denylist-source-range", "deny %;"),
            ("allowlist-source-range", "allow %; deny all;"),
            ("auth-url", &auth),
            (
                "auth-response-headers",
                &format!(
                    "auth_request_set $got $upstream_http_{variable}; proxy_set_header % $got;"
                ),
            ),
            ("auth-signin", &format!("error_page 401 = @signin{id};")),
            ("auth-realm", "auth_basic '%';"),
            ("auth-secret", "auth_basic_user_file %; proxy_set_header Authorization '';"),
            ("proxy-body-size", "client_max_body_size %;"),
            ("proxy-cookie-domain", "proxy_cookie_domain %;"),
            ("proxy-cookie-path", "proxy_cookie_path %;"),
            ("configuration-snippet", "%"),
            ("satisfy", "satisfy %;"),
            ("permanent-redirect", "return 301 %;"),
            ("temporal-redirect", "return 302 %;"),
            ("rewrite-target", &format!("rewrite \"(?i){}\" % break;", self.path)),
            ("x-forwarded-prefix", "proxy_set_header X-Forwarded-Prefix %;"),
        ]);
        format!(
            "proxy_set_header Host {}; {} {lines} proxy_pass http://{}; proxy_redirect {} {};",
            self.annotation_value("upstream-vhost").unwrap_or("$http_host"),
            proxy_header_directives(BACKEND_HEADERS),
            self.backend,
            self.annotation_value("proxy-redirect-from").unwrap_or("off"),
            self.annotation_value("proxy-redirect-to").unwrap_or_default(),
        )
    }
}
