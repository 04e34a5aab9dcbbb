//! Tests of Ingresses that share a host, in Skiff's dialect and in the nginx dialect.

use base64::prelude::*;
use serde_json::{Value, json};
use skiff_gateway_dataplane::table::Serves;

use crate::kind::Kind;
use crate::tests::closed::{RequestOutcome, simulate_request};
use crate::tests::{Cluster, key};

/// Creates a cluster with the Ingresses that `ingresses` describes, oldest first. The format is
/// `NAMESPACE/NAME WORD...; ...`, where each word is one of these:
///
/// - `HOST/PATH` adds a rule. The prefix `Prefix:` or `Exact:` sets its path type.
/// - `default` adds a default backend.
/// - `tls:HOST:SECRET` adds a TLS entry. The Secret `wild` is valid for `*.x`, and `one` for `h.x`.
/// - `guard` adds an allow-list.
/// - `NAME=VALUE` adds an annotation.
fn cluster_with_ingresses(is_nginx: bool, ingresses: &str) -> Cluster {
    let mut cluster = Cluster::default();
    let settings = json!({"data": {"ingress-nginx-defaults": is_nginx.to_string()}});
    cluster.put(Kind::ConfigMap, "kube-system/skiff-gateway", &settings.to_string());
    for namespace in ["a", "b"] {
        cluster.put(Kind::Service, &format!("{namespace}/web"), "spec: {ports: [{port: 80}]}");
        for (name, host) in [("wild", "*.x"), ("one", "h.x")] {
            let generated = rcgen::generate_simple_self_signed([host.to_owned()]).unwrap();
            let [chain, key] = [generated.cert.pem(), generated.signing_key.serialize_pem()]
                .map(|pem| BASE64_STANDARD.encode(pem));
            let secret = json!({"data": {"tls.crt": chain, "tls.key": key}});
            cluster.put(Kind::Secret, &format!("{namespace}/{name}"), &secret.to_string());
        }
    }
    for (age, text) in ingresses.split("; ").enumerate() {
        let (name, words) = text.split_once(' ').unwrap();
        cluster.put(Kind::Ingress, name, &ingress_from_words(age, words).to_string());
    }
    cluster
}

pub(crate) fn ingress_from_words(age: usize, words: &str) -> Value {
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let mut annotations = json!({});
    let mut rules = vec![];
    let mut tls = vec![];
    let mut default = None;
    for word in words.replace("guard", "allowlist-source-range=10.0.0.0/8").split(' ') {
        if let Some((name, value)) = word.split_once('=') {
            let prefix = if name.contains('.') { "" } else { "nginx.ingress.kubernetes.io/" };
            annotations[format!("{prefix}{name}")] = json!(value);
        } else if let Some((host, secret)) =
            word.strip_prefix("tls:").and_then(|rest| rest.split_once(':'))
        {
            tls.push(
                json!({"hosts": Vec::from_iter(host.split_whitespace()), "secretName": secret}),
            );
        } else if word == "default" {
            default = Some(&backend);
        } else {
            let (kind, rule) = word.split_once(':').unwrap_or(("ImplementationSpecific", word));
            let (host, path) = rule.split_at(rule.find('/').unwrap_or(rule.len()));
            let paths = json!([{"path": path, "pathType": kind, "backend": backend}]);
            rules.push(
                json!({"host": host, "http": {"paths": (!path.is_empty()).then_some(paths)}}),
            );
        }
    }
    json!({
        "metadata": {"annotations": annotations, "creationTimestamp": format!("200{age}-01-01T00:00:00Z")},
        "spec": {"rules": rules, "tls": tls, "defaultBackend": default},
    })
}

#[test]
fn a_request_goes_to_the_ingress_that_may_have_it() {
    #[rustfmt::skip]
    let cases = [
        // Requests that no path of their host matches.
        ("b/2 o.x/o default; a/1 h.x/api", "h.x/login", "404", "404"),
        ("b/2 o.x/o default; a/1 h.x/api", "o.x/login", "b/2", "b/2"),
        ("b/2 o.x/o default; a/1 h.x/api", "unknown/", "b/2", "404"),
        ("b/2 default; a/1 *.x/api", "h.x/", "404", "404"),
        ("b/2 default; a/1 *.x/api", "deep.h.x/", "b/2", "b/2"),
        ("b/2 / *.x/; a/1 h.x", "h.x/", "404", "404"),
        ("b/2 *.x/; a/1 h.x/api; a/3 /", "h.x/", "a/3", "404"),
        ("a/1 h.x/api; b/2 h.x/b default", "h.x/", "404", "404"),
        ("a/1 h.x/api; a/2 h.x/b default", "h.x/", "a/2", "a/2"),
        ("b/2 h.x/ from-to-www-redirect=true; a/1 www.h.x/api", "www.h.x/", "404", "404"),
        ("a/1 h.x/ from-to-www-redirect=true", "www.h.x/", "308", "308"),
        ("a/1 h.x permanent-redirect=https://o.x", "h.x/a", "301", "301"),
        ("b/2 default; a/3 default; a/1 h.x/api", "h.x/", "a/3", "404"),
        ("b/2 default; a/3 default; a/1 h.x/api", "unknown/", "b/2", "b/2"),
        ("b/2 /admin; a/3 /admin guard; a/4 /; a/1 h.x/api", "h.x/admin", "a/3", "404"),
        ("b/2 *.x/b; a/3 *.x/a default; a/1 h.x/api", "o.x/", "404", "404"),
        // Ingresses on a host that another namespace owns.
        ("a/1 h.x/; b/2 h.x/blog", "h.x/blog", "b/2", "b/2"),
        ("a/1 h.x/; b/2 h.x/(blog|docs) use-regex=true", "h.x/docs", "b/2", "b/2"),
        ("a/1 h.x/; b/2 h.x/.* h.x/.+ h.x/(( use-regex=true", "h.x/a", "a/1", "a/1"),
        ("a/1 h.x/api; b/2 h.x/(.*) use-regex=true", "h.x/api/a", "a/1", "a/1"),
        ("a/1 h.x/api; b/2 h.x/(.*) use-regex=true", "h.x/b", "b/2", "b/2"),
        ("a/1 h.x/api use-regex=true; b/2 h.x/api/", "h.x/api/a", "a/1", "a/1"),
        ("a/1 h.x/; b/2 h.x/b( use-regex=true", "h.x/b", "503", "503"),
        // Path types and regular expressions.
        ("a/1 h.x/; a/2 h.x/admin", "h.x/admin.php", "a/1", "a/2"),
        ("a/1 h.x/; a/2 h.x/admin guard", "h.x/admin.php", "a/2", "a/2"),
        ("a/1 h.x/; a/2 Prefix:h.x/admin guard", "h.x/admin.php", "a/1", "a/1"),
        ("a/1 h.x/; a/2 h.x/admin/.* guard", "h.x/admin/a", "a/2", "a/2"),
        ("a/1 h.x/; a/2 h.x/admin(?!/p) use-regex=true", "h.x/admin/a", "a/2", "a/2"),
        ("a/1 h.x/; a/2 h.x/admin(?!/p) use-regex=true", "h.x/admin/p", "a/1", "a/1"),
        ("a/1 h.x/; a/2 h.x/admin( use-regex=true guard", "h.x/Admin/a", "503", "503"),
        ("a/1 h.x/; a/2 h.x/admin( h.x/b use-regex=true guard", "h.x/b", "a/2", "a/2"),
        ("a/1 h.x/; a/2 h.x/( use-regex=true", "h.x/a", "a/1", "a/1"),
        ("a/1 h.x/; a/2 h.x/docs/", "h.x/docs", "a/2", "301"),
        ("a/1 h.x/; a/2 h.x/docs/*", "h.x/docs/a", "a/2", "a/2"),
        ("a/1 h.x/; a/2 h.x/café", "h.x/caf%C3%A9", "a/2", "a/2"),
        // Annotations that affect the whole host.
        ("a/1 h.x/a use-regex=true; a/2 h.x/v[12]", "h.x/V1", "404", "a/2"),
        ("b/1 h.x/a use-regex=true; a/2 h.x/v[12]", "h.x/v1", "404", "404"),
        ("a/1 h.x/a rewrite-target=/a; a/2 h.x/v", "h.x/V", "404", "404"),
        ("a/1 h.x/a use-regex=true; a/2 Exact:h.x/b", "h.x/b-admin", "404", "404"),
        ("a/1 h.x/(.*) rewrite-target=/$1; a/2 Prefix:h.x/api", "h.x/api/a", "a/1", "a/2"),
        ("a/1 h.x/a tls:h.x:one; a/2 h.x/b", "h.x/b", "a/2", "308"),
        ("a/1 h.x/a tls:h.x:one; a/2 h.x/b ssl-redirect=false", "h.x/b", "a/2", "a/2"),
        ("a/1 h.x/a; b/2 h.x/b tls:h.x:one", "h.x/a", "a/1", "a/1"),
        ("a/1 h.x/ server-alias=~bad,O.x; a/2 h.x/admin guard", "o.x/admin", "a/2", "a/2"),
        ("a/1 h.x/ server-alias=o.x; b/2 o.x/", "o.x/", "a/1", "a/1"),
        ("b/2 o.x/b; a/1 h.x/ server-alias=o.x", "o.x/", "404", "404"),
        ("a/1 h.x/; b/2 h.x/b server-alias=o.x", "o.x/", "404", "404"),
    ];
    for (ingresses, url, skiff, nginx) in cases {
        let actual = [false, true].map(|is_nginx| {
            match simulate_request(
                &cluster_with_ingresses(is_nginx, ingresses).node_table(),
                &format!("http://{url}"),
            ) {
                RequestOutcome::Status(status) => status.to_string(),
                RequestOutcome::Forwarded { route, .. } => route,
            }
        });
        assert_eq!(actual, [skiff, nginx], "{ingresses}: {url}");
    }
}

#[test]
fn access_rules_in_the_same_namespace_turn_passthrough_off() {
    for (other, passes) in [
        ("a/2 h.x/admin", true),
        ("a/2 h.x/admin guard", false),
        ("a/2 h.x/admin auth-type=unknown", false),
        ("a/2 h.x auth-tls-secret=gone", false),
        ("a/2 h.x/.well-known/acme-challenge/a guard", true),
        ("b/2 h.x/admin guard", true),
    ] {
        for is_nginx in [false, true] {
            let cluster = cluster_with_ingresses(
                is_nginx,
                &format!("a/1 h.x/ tls:h.x:one ssl-passthrough=true; {other}"),
            );
            let listeners = cluster.model.frontends[0].ports[1].listeners();
            let has_passthrough =
                listeners.iter().any(|listener| matches!(listener.serves, Serves::Streams(_)));
            assert_eq!(has_passthrough, passes, "{other}");
        }
    }
}

#[test]
fn a_canary_gets_no_requests_if_the_main_ingress_lacks_its_access_rule() {
    let mut cluster =
        cluster_with_ingresses(false, "a/main h.x/; a/new h.x/ canary=true canary-weight=50");
    for (setting, other, backends, warnings) in [
        ("allow: [10.0.0.0/8]", "other", 1, 1),
        ("allow: [10.0.0.0/8]", "main", 2, 0),
        ("allow: [wrong]", "other", 1, 1),
        ("cache: {}", "other", 2, 1),
    ] {
        let targets = ["new", other].map(|name| json!({"kind": "Ingress", "name": name}));
        let policy = format!("spec: {{{setting}, targetRefs: {}}}", json!(targets));
        cluster.put(Kind::TrafficPolicy, "a/p", &policy);
        let listener = &cluster.model.frontends[0].ports[0].listeners()[0];
        let Serves::Http(routes) = &listener.serves else { panic!() };
        let backend_count = routes.iter().map(|route| route.backends.len()).max().unwrap();
        assert_eq!(
            (backend_count, warning_reasons(&cluster, "a/new").len()),
            (backends, warnings),
            "{policy}"
        );
    }
}

#[test]
fn tls_of_another_ingress_does_not_redirect_exempt_paths() {
    let mut cluster = cluster_with_ingresses(true, "a/1 h.x/ tls:h.x:; a/2 h.x/a h.x/b");
    let settings = "data: {ingress-nginx-defaults: 'true', no-tls-redirect-locations: /a}";
    cluster.put(Kind::ConfigMap, "kube-system/skiff-gateway", settings);
    assert!(matches!(
        simulate_request(&cluster.node_table(), "http://h.x/a"),
        RequestOutcome::Forwarded { .. }
    ));
    assert!(matches!(
        simulate_request(&cluster.node_table(), "http://h.x/b"),
        RequestOutcome::Status(_)
    ));
}

#[test]
fn a_host_gets_the_certificate_of_its_owner() {
    for (ingresses, skiff, nginx) in [
        ("a/1 h.x/ tls:*.x:wild; b/2 o/ tls:h.x:one", "*.x=wild h.x=wild", "h.x=wild"),
        ("a/1 *.x/ tls:*.x:wild; b/2 o/ tls:h.x:one", "*.x=wild", "*.x=wild"),
        ("a/1 *.x/ tls:*.x:wild; b/2 h.x/ tls:h.x:one", "*.x=wild h.x=one", "*.x=wild h.x=one"),
        ("b/2 o/ tls:h.x:one; a/1 h.x/", "", ""),
        ("a/1 h.x/; b/2 h.x/b tls:h.x:one; a/3 h.x/c tls:h.x:wild", "h.x=wild", "h.x=wild"),
        ("a/1 h.x/ tls:h.x:missing; b/2 h.x/b tls:h.x:one", "h.x=one", "h.x=one"),
        ("a/1 h.x/ o.x/ tls::one tls::wild", "h.x=one o.x=wild", "h.x=one o.x=wild"),
        ("a/1 o.x/ tls:o.x:one", "o.x=one", ""),
        ("a/1 default tls::one", "=one", ""),
        ("a/1 h.x/ tls:h.x:wild server-alias=o.x,o", "h.x=wild o.x=wild", "h.x=wild o.x=wild"),
    ] {
        let actual = [false, true].map(|is_nginx| {
            cluster_with_ingresses(is_nginx, ingresses)
                .model
                .ingresses
                .tls
                .describe_served_secrets()
        });
        assert_eq!(actual, [skiff, nginx], "{ingresses}");
    }
}

#[test]
fn the_default_certificate_follows_its_setting_and_secret() {
    let mut cluster = cluster_with_ingresses(false, "a/1 h.x/ tls:h.x:");
    cluster.put(
        Kind::ConfigMap,
        "kube-system/skiff-gateway",
        "data: {default-ssl-certificate: b/wild}",
    );
    assert_eq!(cluster.model.ingresses.tls.describe_served_secrets(), "=wild");
    cluster.put(Kind::Secret, "b/wild", "{}");
    assert_eq!(cluster.model.ingresses.tls.describe_served_secrets(), "");
    assert_eq!(warning_reasons(&cluster, "a/1"), ["InvalidCertificate"]);
}

#[test]
fn only_the_owner_replaces_the_default_certificate() {
    for (other, expected) in [
        ("a/2 h.x/b tls:h.x:wild", "=one h.x=wild"),
        ("b/2 h.x/b tls:h.x:wild", "=one h.x=one"),
        ("b/2 o/ tls:*.x:wild", "=one *.x=wild h.x=one"),
    ] {
        let mut cluster = cluster_with_ingresses(false, &format!("a/1 h.x/ tls:h.x:; {other}"));
        let settings = "data: {default-ssl-certificate: a/one}";
        cluster.put(Kind::ConfigMap, "kube-system/skiff-gateway", settings);
        assert_eq!(cluster.model.ingresses.tls.describe_served_secrets(), expected, "{other}");
    }
}

#[test]
fn namespaces_that_share_a_host_both_get_a_warning() {
    for (ingresses, expected) in [
        ("a/1 h.x/; b/2 h.x/b", "HostShared"),
        ("a/1 *.x/; b/2 h.x/", "HostShared"),
        ("a/1 h.x/; b/2 o.x/ default", ""),
        ("a/1 h.x/v[12]; b/2 o.x/.*", "InvalidPath"),
    ] {
        let cluster = cluster_with_ingresses(false, ingresses);
        assert_eq!(
            ["a/1", "b/2"].map(|name| warning_reasons(&cluster, name).concat()),
            [expected; 2],
            "{ingresses}"
        );
    }
}

#[test]
fn access_rules_of_other_controllers_reject_requests_and_suggest_a_replacement() {
    for (words, replacement) in [
        ("T/router.tls=true T/router.entrypoints=lan,websecure T/router.middlewares=", None),
        ("haproxy.org/timeout-server=5s konghq.com/strip-path=true nginx.org/hsts=true", None),
        ("ingress.kubernetes.io/backends={} haproxy.org/allow-list=10.0.0.0/8 guard", None),
        ("T/router.middlewares=a auth-url=http://web.a.svc.cluster.local/", None),
        ("T/router.Middlewares=a", Some("auth-url")),
        ("T/router.middlewares=a guard denylist-source-range=192.0.2.1", Some("auth-url")),
        ("haproxy.org/allow-list=x guard auth-url=http://l.test satisfy=any", None),
        ("T/router.entrypoints=lan", Some("allowlist-source-range")),
        ("T/router.tls.options=mtls", Some("auth-tls-secret")),
        ("haproxy-ingress.github.io/denylist-source-range=x", Some("kubernetes.io/denylist")),
        ("haproxy.com/backend-config-snippet=x", Some("TrafficPolicy")),
        ("haproxy.org/of-a-later-version=x", Some("TrafficPolicy")),
        ("ingress.kubernetes.io/auth-secret=users", Some("auth-type")),
        ("ingress.kubernetes.io/auth-tls-verify-client=on", Some("auth-tls-secret")),
        ("nginx.org/listen-ports=80,81 nginx.org/websocket-services=web", None),
        ("nginx.org/listen-ports=8080", Some("allowlist-source-range")),
        ("nginx.org/server-snippets=x", Some("TrafficPolicy")),
        ("nginx.org/location-snippets=x", Some("TrafficPolicy")),
        ("nginx.com/policies=x", Some("TrafficPolicy")),
        ("nginx.org/mergeable-ingress-type=minion", Some("TrafficPolicy")),
        ("appprotect.f5.com/app-protect-enable=True", Some("TrafficPolicy")),
        ("konghq.com/plugins=a", Some("TrafficPolicy")),
        ("plugins.konghq.com=a", Some("TrafficPolicy")),
        ("konghq.com/headers.x-outside=false", Some("HTTPRoute")),
        ("allowlist-source-range=", Some("list the clients")),
        ("allowlist-source-range= whitelist-source-range=10.0.0.0/8", None),
    ] {
        let words = words.replace("T/", "traefik.ingress.kubernetes.io/");
        let cluster = cluster_with_ingresses(false, &format!("a/1 h.x/ {words}"));
        let is_closed =
            simulate_request(&cluster.node_table(), "http://h.x/") == RequestOutcome::Status(503);
        let warnings = cluster.model.ingresses.warnings(&key(Kind::Ingress, "a/1")).unwrap();
        let messages = String::from_iter(warnings.into_iter().map(|warning| warning.message));
        assert_eq!(is_closed, replacement.is_some(), "{words}: {messages}");
        assert!(messages.contains(replacement.unwrap_or_default()), "{words}: {messages}");
    }
}

#[test]
fn a_cluster_default_does_not_replace_another_controllers_access_rule() {
    let wide = "whitelist-source-range: 0.0.0.0/0";
    let login = "global-auth-url: 'http://l.test'";
    for (setting, words, is_closed) in [
        (wide, "haproxy.org/allow-list=x", true),
        (wide, "haproxy.org/allow-list=x guard", false),
        ("denylist-source-range: 192.0.2.1", "haproxy.org/deny-list=x", true),
        (login, "konghq.com/plugins=x", true),
        (login, "konghq.com/plugins=x auth-url=http://own.test", false),
        (wide, "konghq.com/plugins=x auth-url=http://own.test satisfy=any", true),
        (login, "haproxy.org/allow-list=x guard satisfy=any", true),
        (wide, "haproxy.org/deny-list=x denylist-source-range=192.0.2.1 satisfy=any", false),
    ] {
        let mut cluster = cluster_with_ingresses(false, &format!("a/1 h.x/ {words}"));
        cluster.put(Kind::ConfigMap, "kube-system/skiff-gateway", &format!("data: {{{setting}}}"));
        let response = simulate_request(&cluster.node_table(), "http://h.x/");
        assert_eq!(response == RequestOutcome::Status(503), is_closed, "{setting}, {words}");
    }
}

#[test]
fn an_exclusive_host_serves_only_its_owner() {
    let mut cluster =
        cluster_with_ingresses(false, "a/1 h.x/ server-alias=i.x; b/2 h.x/b i.x/b own.x/b");
    let is_owners = |cluster: &Cluster| {
        let ask = |url| simulate_request(&cluster.node_table(), url);
        ["http://h.x/b", "http://i.x/b", "http://own.x/b"].map(|url| ask(url) == ask("http://h.x/"))
    };
    assert_eq!(is_owners(&cluster), [false; 3]);
    cluster.put(Kind::ConfigMap, "kube-system/skiff-gateway", "data: {exclusive-hosts: 'true'}");
    assert_eq!(is_owners(&cluster), [true, true, false]);
    assert_eq!(warning_reasons(&cluster, "b/2"), ["HostConflict"; 2]);
}

#[test]
fn an_access_annotation_on_the_service_rejects_requests_until_it_is_removed() {
    let mut cluster = cluster_with_ingresses(false, "a/1 h.x/");
    for (name, is_closed) in [("konghq.com/plugins", true), ("konghq.com/path", false)] {
        let service =
            json!({"metadata": {"annotations": {name: "a"}}, "spec": {"ports": [{"port": 80}]}});
        cluster.put(Kind::Service, "a/web", &service.to_string());
        assert_eq!(
            simulate_request(&cluster.node_table(), "http://h.x/") == RequestOutcome::Status(503),
            is_closed
        );
    }
}

#[test]
fn an_empty_access_annotation_is_reported() {
    let words = "a/1 h.x/ whitelist-source-range= denylist-source-range= auth-url= rewrite-target=";
    assert_eq!(
        warning_reasons(&cluster_with_ingresses(false, words), "a/1"),
        ["AnnotationIgnored"; 3]
    );
}

fn warning_reasons(cluster: &Cluster, ingress: &str) -> Vec<&'static str> {
    let warnings = cluster.model.ingresses.warnings(&key(Kind::Ingress, ingress)).unwrap();
    warnings.iter().map(|warning| warning.reason).collect()
}

#[test]
fn a_value_that_means_no_turns_a_check_off_and_any_other_value_turns_it_on() {
    // Neither check can be enforced for this Ingress, so the route rejects requests exactly if the
    // check is turned on.
    for annotation in ["backend-protocol=HTTPS proxy-ssl-verify", "enable-modsecurity"] {
        let closes = |value: &str| {
            let warnings = Cluster::new().put_ingress("a/i", &format!("{annotation}={value}"), "/");
            warnings.contains("503")
        };
        for value in ["off", "Off", "false", "False", "FALSE", "f", "0", "no"] {
            assert!(!closes(value), "{annotation}={value}");
        }
        for value in ["on", "ON", "true", "True", "t", "1", "yes", "ture"] {
            assert!(closes(value), "{annotation}={value}");
        }
    }
}

#[test]
fn an_ingress_that_says_no_to_canary_serves_by_itself() {
    for (value, is_canary) in [("False", false), ("no", false), ("1", true), ("yes", true)] {
        let annotations = format!("canary={value} enable-cors=true");
        let warnings = Cluster::new().put_ingress("a/i", &annotations, "/");
        assert_eq!(warnings.contains("a canary has the settings"), is_canary, "{warnings}");
    }
}
