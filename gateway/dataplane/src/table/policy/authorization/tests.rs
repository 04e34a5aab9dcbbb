//! Tests the authorization decisions for TrafficPolicies in the namespace `shop`.

use serde_json::json;

use super::*;
use crate::table::policy::translate;

fn policies_from_yaml(specs: &[&str]) -> Vec<Arc<Policy>> {
    let policy = |spec| translate("shop", "p", &serde_yaml::from_str(spec).unwrap(), &|_, _| None);
    specs.iter().copied().map(policy).map(Arc::new).collect()
}

/// Checks a call against the policies in `specs`. `call` begins with the client, which is
/// `NAMESPACE/ACCOUNT` or `plain`. For an HTTP request, the method, the target and any
/// `header=value` pairs follow.
fn authorize_call(specs: &[&str], call: &str) -> Result<(), Denial> {
    let policies = policies_from_yaml(specs);
    let words = Vec::from_iter(call.split(' '));
    let id = words[0]
        .split_once('/')
        .map(|(namespace, name)| format!("spiffe://t/ns/{namespace}/sa/{name}"));
    let address = "::ffff:10.0.0.1".parse().unwrap();
    let destination = "10.0.0.2:80".parse().ok();
    let caller = Caller { identity: id.as_deref(), address, destination };
    let [_, method, target, headers @ ..] = &words[..] else {
        return Guards(&policies).admit_stream(&caller);
    };
    let mut request = http::Request::builder().method(*method).uri(*target);
    for (name, value) in headers.iter().filter_map(|header| header.split_once('=')) {
        request = request.header(name, value);
    }
    let claims = json!({"scope": "read write", "realm": {"roles": ["clerk"]}});
    Guards(&policies).admit_request(&caller, &request.body(()).unwrap().into_parts().0, &claims)
}

/// A rule is in doubt about a call if the call is rejected in both cases: when the rule is used as
/// an allow rule, and when it is used as a deny rule.
#[test]
fn rules_match_or_miss_or_are_in_doubt() {
    let tricks = "a/b GET //admin,a/b GET /x/../admin,a/b GET /%61dmin,a/b GET /x/..%2fadmin,\
        a/b GET /x/..;/admin,a/b GET /admin/../x,a/b GET /x\\..\\admin,a/b GET /../x,a/b GET admin";
    for (rule, matching, missing, doubtful) in [
        ("", "plain,a/b GET /../x", "", ""),
        ("serviceAccounts: [web, 'a/*']", "shop/web,a/b GET /", "b/web,shop/webs,plain", ""),
        ("namespaces: ['*']", "a/b", "plain", ""),
        ("namespaces: [sa]", "sa/ns", "ns/sa", ""),
        ("except: {namespaces: [shop]}", "plain,a/shop", "shop/a", ""),
        ("ports: [80], addresses: [10.0.0.0/8]", "plain", "", ""),
        ("ports: [81], methods: [GET]", "", "plain,plain GET /", ""),
        ("methods: [PUT]", "a/b PUT /,a/b put /", "a/b GET /", "a/b"),
        ("except: {methods: [GET]}", "a/b PUT /", "a/b GET /", "a/b"),
        ("paths: ['/admin*']", "a/b GET /admin/a%2Fb", "a/b GET /x//y?/admin", tricks),
        ("hosts: [H]", "a/b GET / host=h.:80", "a/b GET / host=g", "a/b GET http://h/ host=g"),
        ("headers: {x-y: [v]}", "a/b GET / x-y=v", "a/b GET /", "a/b GET / x-y=v x_y=w"),
        ("claims: {scope: [write], realm.roles: [clerk]}", "plain GET /", "", "plain"),
        ("claims: {group: ['*']}", "", "plain GET /", ""),
    ] {
        let specs =
            ["allow", "deny"].map(|list| format!("authorization: {{{list}: [{{{rule}}}]}}"));
        let groups = [(matching, [true, false]), (missing, [false, true]), (doubtful, [false; 2])];
        for (calls, expected) in groups {
            for call in calls.split_terminator(',') {
                let passes = specs.each_ref().map(|spec| authorize_call(&[spec], call).is_ok());
                assert_eq!(passes, expected, "{rule}: {call}");
            }
        }
    }
}

#[test]
fn policies_combine_and_name_their_reason() {
    let name = || "TrafficPolicy shop/p".to_owned();
    let nobody = "authorization: {allow: []}";
    let all = "authorization: {allow: [{}]}";
    let deny = "authorization: {deny: [{ports: [1]}, {ports: [80]}]}";
    let strict = "mutualTLS: Strict";
    let permissive = "mutualTLS: Permissive";
    for (specs, expected) in [
        ([nobody, all], Ok(())),
        ([nobody, permissive], Err(Denial::NotAllowed(vec![name()]))),
        ([all, deny], Err(Denial::Denied(name(), 2))),
        ([all, strict], Err(Denial::Plain(name()))),
        ([permissive, strict], Ok(())),
        ([all, "jwt: {jwksURL: 'http://keys.test/'}"], Err(Denial::NeedsHttp(name()))),
        ([all, "rateLimits: [{requests: 1, per: 1s}]"], Ok(())),
    ] {
        assert_eq!(authorize_call(&specs, "plain"), expected, "{specs:?}");
    }
    assert_eq!(authorize_call(&[strict], "a/b"), Ok(()));
}

#[test]
fn no_unread_bytes_reach_an_application_that_is_told_the_identity() {
    for (value, restricts_access) in [("URI=$client_identity", true), ("$request_id", false)] {
        let spec = format!("request: {{headers: {{X-Caller: {value}}}}}");
        assert_eq!(authorize_call(&[&spec], "a/b GET /"), Ok(()));
        assert_eq!(authorize_call(&[&spec], "a/b").is_err(), restricts_access, "{value}");
        assert_eq!(Guards(&policies_from_yaml(&[&spec])).restricts(), restricts_access, "{value}");
    }
}

#[test]
fn a_rule_that_cannot_match_closes_the_port() {
    for rule in [
        "path: [/a]",
        "paths: [admin]",
        "paths: ['/a/*/b']",
        "methods: []",
        "addresses: [web]",
        "serviceAccounts: [cluster.local/ns/a/sa/b]",
    ] {
        let verdict =
            authorize_call(&[&format!("authorization: {{deny: [{{{rule}}}]}}")], "a/b GET /");
        assert!(matches!(verdict, Err(Denial::Excluded(_))), "{rule}");
    }
}
