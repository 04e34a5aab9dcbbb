//! Tests that keep the hosts of accounts apart from those of other namespaces.

use super::*;
use crate::ports::RESTRICTED;

fn make_accounts(cluster: &mut Cluster, namespaces: &str) {
    for name in namespaces.split_whitespace() {
        let labels = format!("metadata: {{labels: {{skiff.dev/user: {name}}}}}");
        cluster.put(Kind::Namespace, &format!("/{name}"), &labels);
    }
}

/// Creates an Ingress or an HTTPRoute from a description such as `ingress a.test /api`. Further
/// words are annotations. `-` stands for no host, and the path `default` for a default backend.
fn publish(cluster: &mut Cluster, path: &str, second: u8, description: &str) {
    let words = Vec::from_iter(description.split(' '));
    let host = words[1].trim_matches('-');
    let prefix = words[2];
    if words[0] == "route" {
        let hosts = if host.is_empty() { String::new() } else { format!("'{host}'") };
        let rule = format!("matches: [{{path: {{value: {prefix}}}}}], {WEB_BACKEND}");
        return create_http_route(cluster, path, second, &hosts, &rule);
    }
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let paths = json!([{"path": prefix, "pathType": "Prefix", "backend": backend}]);
    let spec = match prefix {
        "default" => json!({"defaultBackend": backend}),
        _ => json!({"rules": [{"host": host, "http": {"paths": paths}}]}),
    };
    let annotations = words[3..].iter().filter_map(|pair| pair.split_once('='));
    let annotations: serde_json::Value = annotations
        .map(|(name, value)| (format!("nginx.ingress.kubernetes.io/{name}"), value))
        .collect();
    let created = format!("2020-01-01T00:00:{second:02}Z");
    let metadata = json!({"creationTimestamp": created, "annotations": annotations});
    cluster.put(Kind::Ingress, path, &json!({"metadata": metadata, "spec": spec}).to_string());
}

fn is_told_why(cluster: &Cluster, namespace: &str) -> bool {
    let warnings = cluster.model.warnings.iter().filter(|(key, _)| *key.namespace == *namespace);
    let mut warnings = warnings.flat_map(|(_, warnings)| warnings);
    warnings.any(|warning| warning.message.contains("an account shares no host"))
}

#[test]
fn an_account_shares_no_host() {
    // Each case has the first namespace's object, the second namespace's object, and a host.
    for (first, second, host) in [
        ("ingress a.test /", "ingress a.test /api", "a.test"),
        ("ingress a.test /", "ingress b.test /api server-alias=a.test", "a.test"),
        ("ingress a.test /", "ingress a.test / canary=true canary-weight=100", "a.test"),
        ("ingress a.test /", "route a.test /api", "a.test"),
        ("ingress b.test / server-alias=a.test", "ingress a.test /api", "a.test"),
        ("ingress *.a.test /", "ingress *.a.test /api", "x.a.test"),
        ("ingress *.a.test /", "ingress x.a.test /api", "x.a.test"),
        ("ingress *.a.test /", "ingress b.test /api server-alias=x.a.test", "x.a.test"),
        ("ingress *.a.test /", "route x.a.test /api", "x.a.test"),
        ("ingress - /", "ingress - /api", "192.0.2.1"),
        ("ingress - default", "ingress - /api", "192.0.2.1"),
        ("route a.test /", "route a.test /api", "a.test"),
        ("route a.test /", "ingress a.test /api", "a.test"),
        ("route *.a.test /", "route x.y.a.test /api", "x.y.a.test"),
        ("route *.a.test /", "ingress *.y.a.test /api", "x.y.a.test"),
        ("route - /", "route - /api", "192.0.2.1"),
    ] {
        // The second namespace also cannot take the host by editing an older object.
        for (accounts, is_edit) in [("a b", false), ("b", false), ("a b", true)] {
            let case = format!("{first}, {second}, accounts {accounts}, {is_edit}");
            let listener = if case.contains("route") { HTTP_LISTENER } else { "" };
            let cluster = &mut cluster_with_listeners(listener);
            make_accounts(cluster, accounts);
            publish(cluster, "a/first", 2, first);
            publish(cluster, "b/second", if is_edit { 1 } else { 3 }, second);
            let url = format!("http://{host}/api/login");
            assert_eq!(reached_route(cluster, &url), "a/first", "{case}");
            assert!(is_told_why(cluster, "b") && !is_told_why(cluster, "a"), "{case}");
            apply_leader_writes(cluster);
            restart_gateway(cluster);
            assert_eq!(reached_route(cluster, &url), "a/first", "{case}, after a restart");
        }
    }
}

#[test]
fn only_accounts_are_kept_from_sharing() {
    // Each case has the accounts, the setting `exclusive-hosts`, the two namespaces' objects, and
    // the object that gets a request for a.a.test/api.
    let site = "ingress a.a.test /";
    let api = "ingress a.a.test /api";
    for (accounts, setting, first, second, expected) in [
        ("", "", site, api, "b/second"),
        ("c", "", site, api, "b/second"),
        ("a", "", site, api, "a/first"),
        ("a b", "false", site, api, "b/second"),
        ("a b", "", "ingress - /", api, "b/second"),
        ("a b", "", "route - /", "route a.a.test /api", "b/second"),
        ("a b", "", "ingress *.test /", api, "b/second"),
        ("a", "", "ingress *.a.test /", api, "b/second"),
        ("a b", "", "ingress a.a.test / canary=true", api, "b/second"),
        ("a b", "", site, "ingress *.a.test /api", "a/first"),
        ("a b", "", "ingress a.a.test /x", "ingress *.a.test /api", "-"),
        ("a b", "", "ingress a.a.test /x", "ingress - default", "-"),
    ] {
        let cluster = &mut cluster_with_listeners(
            "{protocol: HTTP, port: 80, hostname: '*.test', allowedRoutes: {namespaces: {from: All}}}",
        );
        cluster.put(
            Kind::ConfigMap,
            "kube-system/skiff-gateway",
            &format!("data: {{exclusive-hosts: '{setting}'}}"),
        );
        publish(cluster, "a/first", 1, first);
        publish(cluster, "b/second", 2, second);
        make_accounts(cluster, accounts);
        let reached = reached_route(cluster, "http://a.a.test/api");
        assert_eq!(reached, expected, "{accounts}, {setting}, {first}, {second}");
    }
}

#[test]
fn the_wildcard_of_an_account_needs_the_name_of_the_account() {
    // Each case has the object of the account `b`, and whether that object serves x.b.test.
    for (wildcard, is_served) in [
        ("ingress *.b.test /", true),
        ("route *.b.test /", true),
        ("route *.test /", false),
        ("route *.b /", false),
        ("ingress *.school.test /", false),
        ("ingress b.test / server-alias=*.school.test", false),
    ] {
        let cluster = &mut cluster_with_listeners(HTTP_LISTENER);
        make_accounts(cluster, "a b");
        publish(cluster, "b/wide", 1, wildcard);
        publish(cluster, "a/site", 2, "ingress a.school.test /");
        assert_eq!(reached_route(cluster, "http://a.school.test/"), "a/site", "{wildcard}");
        assert_eq!(reached_route(cluster, "http://c.school.test/"), "-", "{wildcard}");
        assert_eq!(reached_route(cluster, "http://x.b.test/") == "b/wide", is_served, "{wildcard}");
        assert_eq!(is_told_why(cluster, "b"), !is_served, "{wildcard}");
    }
}

#[test]
fn an_account_gets_no_address_or_name_of_the_cluster() {
    for (host, is_refused) in [
        ("192.0.2.1", true),
        ("198.51.100.7", true),
        ("localhost", true),
        ("server", true),
        ("server.school.lan", true),
        ("app", true),
        ("app.local", true),
        ("app.lab.test", true),
        ("skiff-ingress.kube-system.svc", true),
        ("gw-skiff.a", true),
        ("server.test", false),
        ("app.example.com", false),
        ("shop.localhost", false),
        ("shop.school.lan", false),
        ("shop.192.0.2.1.nip.io", false),
    ] {
        for description in [
            format!("ingress {host} /"),
            format!("ingress b.test / server-alias={host}"),
            format!("route {host} /"),
        ] {
            for accounts in ["b", "c"] {
                let cluster = &mut cluster_with_listeners(HTTP_LISTENER);
                make_accounts(cluster, accounts);
                publish(cluster, "b/named", 1, &description);
                publish(cluster, "a/site", 2, "ingress - /");
                cluster.put(Kind::Node, "/server", "spec: {}");
                cluster.put(Kind::Node, "/app.lab.test", "spec: {}");

                let case = format!("{description}, accounts {accounts}");
                let loses_host = is_refused && accounts == "b";
                let expected = if loses_host { "a/site" } else { "b/named" };
                assert_eq!(reached_route(cluster, &format!("http://{host}/")), expected, "{case}");
                assert_eq!(is_told_why(cluster, "b"), loses_host, "{case}");
            }
        }
    }
}

#[test]
fn the_hostless_rule_of_an_account_yields_to_a_later_one_outside_the_accounts() {
    let wildcard_listener = HTTP_LISTENER.replace("port: 80", "port: 80, hostname: '*.test'");
    for (listener, first, second) in [
        ("", "ingress - /api", "ingress - /"),
        ("", "ingress - default", "ingress - default"),
        (HTTP_LISTENER, "ingress - /api", "route - /"),
        (HTTP_LISTENER, "route - /api", "ingress - /"),
        (HTTP_LISTENER, "route - /api", "route - /"),
        (wildcard_listener.as_str(), "route - /api", "route - /"),
    ] {
        let case = format!("{listener}, {first}, {second}");
        let url = "http://any.test/api/login";
        let cluster = &mut cluster_with_listeners(listener);
        make_accounts(cluster, "b");
        publish(cluster, "b/first", 1, first);
        assert_eq!(reached_route(cluster, url), "b/first", "{case}");
        apply_leader_writes(cluster);

        publish(cluster, "a/second", 2, second);
        assert_eq!(reached_route(cluster, url), "a/second", "{case}");
        assert!(is_told_why(cluster, "b") && !is_told_why(cluster, "a"), "{case}");
        restart_gateway(cluster);
        assert_eq!(reached_route(cluster, url), "a/second", "{case}, after a restart");
    }
}

/// Creates the Gateway `a/gw` with the listeners `h` (port 80) and `other`. The route `c/site` for
/// `c.test` is attached only to `other`.
fn cluster_with_host_at_other_listener(accounts: &str) -> Cluster {
    let other =
        "{name: other, protocol: HTTP, port: 8080, allowedRoutes: {namespaces: {from: All}}}";
    let mut cluster = cluster_with_listeners(&format!("{HTTP_LISTENER}, {other}"));
    make_accounts(&mut cluster, accounts);
    let parents = "parentRefs: [{namespace: a, name: gw, sectionName: other}]";
    let spec = format!("{parents}, hostnames: [c.test], rules: [{{{WEB_BACKEND}}}]");
    create_at_second(&mut cluster, Kind::HttpRoute, "c/site", 1, &spec);
    cluster
}

#[test]
fn the_host_of_an_account_is_reserved_at_every_listener() {
    for (accounts, route, hosts, expected) in [
        ("", "b/wide", "", "b/wide"),
        ("d", "b/wide", "", "b/wide"),
        ("b", "b/wide", "", "-"),
        ("c", "b/wide", "", "-"),
        ("c", "b/wide", "'*.test'", "-"),
        ("c", "a/wide", "", "a/wide"),
        ("a c", "a/wide", "", "-"),
    ] {
        let cluster = &mut cluster_with_host_at_other_listener(accounts);
        create_http_route(cluster, route, 2, hosts, WEB_BACKEND);
        let case = format!("accounts {accounts}, {route}, {hosts}");
        assert_eq!(reached_route(cluster, "http://c.test/"), expected, "{case}");
        assert_eq!(reached_route(cluster, "http://free.test/"), route, "{case}");
    }
}

#[test]
fn the_host_of_an_account_is_reserved_at_other_gateways_and_ingresses() {
    let passthrough = "protocol: TLS, tls: {mode: Passthrough}";
    // Each case has the kind of an object without a host, a listener, and the object's URL.
    for (kind, listener, url) in [
        (Kind::HttpRoute, "protocol: HTTP, port: 8081", "http://HOST:8081/"),
        (Kind::TlsRoute, &*format!("{passthrough}, port: 443"), "https://HOST/"),
        (Kind::TlsRoute, &*format!("{passthrough}, port: 8443"), "https://HOST:8443/"),
        (Kind::Ingress, "protocol: HTTP, port: 8081", "http://HOST/"),
    ] {
        for (accounts, expected) in [("d", "b/wide"), ("b", "-"), ("c", "-")] {
            let all = "allowedRoutes: {namespaces: {from: All}}";
            let cluster =
                &mut cluster_with_listeners(&format!("{{protocol: HTTP, port: 8080, {all}}}"));
            make_accounts(cluster, accounts);
            create_http_route(cluster, "c/site", 1, "c.test", WEB_BACKEND);
            cluster.put_gateway("a/other", &format!("{{{listener}, {all}}}"));
            if kind == Kind::Ingress {
                create_ingress(cluster, "b/wide", 2, "");
            } else {
                let parents = "parentRefs: [{namespace: a, name: other}]";
                let spec = format!("{parents}, rules: [{{{WEB_BACKEND}}}]");
                create_at_second(cluster, kind, "b/wide", 2, &spec);
            }
            let reached = ["c.test", "free.test"]
                .map(|host| reached_route(cluster, &url.replace("HOST", host)));
            assert_eq!(reached, [expected, "b/wide"], "{kind:?} at {url}, accounts {accounts}");
        }
    }
}

const REDIRECT: &str =
    "filters: [{type: RequestRedirect, requestRedirect: {scheme: https, statusCode: 301}}]";

#[test]
fn the_redirect_of_a_gateway_reserves_no_domain() {
    for (rule, is_refused) in [(REDIRECT, false), (WEB_BACKEND, true)] {
        let cluster = &mut cluster_with_listeners(HTTP_LISTENER);
        make_accounts(cluster, "b");
        create_http_route(cluster, "a/wide", 1, "'*.test'", rule);
        publish(cluster, "b/site", 2, "route b.test /");
        assert_eq!(is_told_why(cluster, "b"), is_refused, "{rule}");
    }
}

#[test]
fn only_the_namespace_of_the_gateway_may_redirect_the_host_of_an_account() {
    for (route, status) in [("a/redirect", 301), ("b/redirect", 404)] {
        let cluster = &mut cluster_with_host_at_other_listener("b c");
        create_http_route(cluster, route, 2, "", REDIRECT);
        let outcome = simulate_request(&cluster.node_table(), "http://c.test/");
        assert_eq!(outcome, RequestOutcome::Status(status), "{route}");
    }
}

#[test]
fn a_refused_route_says_so_in_its_status_until_the_host_is_free() {
    let tcp = "{name: t, protocol: TCP, port: 5432, allowedRoutes: {namespaces: {from: All}}}";
    for kind in [Kind::HttpRoute, Kind::TcpRoute] {
        let cluster = &mut cluster_with_listeners(&format!("{HTTP_LISTENER}, {tcp}"));
        make_accounts(cluster, "a b");
        let spec = format!("parentRefs: [{{namespace: a, name: gw}}], rules: [{{{WEB_BACKEND}}}]");
        create_at_second(cluster, kind, "a/r", 2, &spec);
        create_at_second(cluster, kind, "b/r", 1, &spec);
        let reasons = |cluster: &Cluster| {
            let mut writes = cluster.planned_writes(kind, "b/r").into_iter();
            writes.find_map(|write| match write {
                PlannedWrite::Status(_, patch) => {
                    Some(condition_reasons(&patch["status"]["parents"][0]))
                }
                _ => None,
            })
        };
        assert_eq!(reasons(cluster).unwrap(), "HostConflict ResolvedRefs");
        let owner = cluster.objects.value(&key(kind, "a/r"));
        assert!(cluster.apply_event(kind, Change::Delete(owner)).contains(&key(kind, "b/r")));
        assert_eq!(reasons(cluster).unwrap(), "Accepted ResolvedRefs");
    }
}

#[test]
fn the_check_before_an_upgrade_lists_the_objects_that_lose_clients() {
    let cluster = &mut cluster_with_listeners("");
    make_accounts(cluster, "b");
    publish(cluster, "a/first", 1, "ingress a.test /");
    publish(cluster, "b/second", 2, "ingress a.test /api");
    publish(cluster, "a/typo", 3, "ingress t.test / whitelist-source-ranges=10.0.0.0/8");
    publish(cluster, "a/login", 4, "ingress l.test / auth-type=basic auth-secret=unread");
    let gateway = format!(
        "{{metadata: {{annotations: {{skiff.dev/service-type: ClusterIP}}}}, \
         spec: {{gatewayClassName: skiff, listeners: [{HTTP_LISTENER}]}}}}"
    );
    cluster.put(Kind::Gateway, "a/gw", &gateway);
    let labels = "kubernetes.io/service-name: gw-skiff, endpointslice.kubernetes.io/managed-by: skiff-gateway";
    let upgraded = format!("unavailable.skiff.dev/tcp-80: \"{}\"", RESTRICTED);
    for (annotations, expected) in [("", "gw typo second"), (&upgraded, "typo second")] {
        let slice = format!(
            "{{metadata: {{labels: {{{labels}}}, annotations: {{{annotations}}}}}, ports: [{{name: tcp-80}}]}}"
        );
        cluster.put(Kind::EndpointSlice, "a/s", &slice);
        let all = Kind::ALL.iter().flat_map(|kind| cluster.objects.keys(*kind)).collect();
        cluster.objects.changes.edited = all;
        let problems = find_problems(&cluster.objects);
        assert_eq!(Vec::from_iter(problems.iter().map(|(key, _)| &*key.name)).join(" "), expected);
    }
}
