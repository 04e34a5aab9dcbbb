//! Tests of the findings for small sets of manifests.

use serde_json::json;

use super::*;

/// Parses a short description of an object. `NAMESPACE/NAME CLASS WORDS` describes an Ingress, and
/// `KIND NAMESPACE/NAME YAML` describes an object of any kind.
fn parse_object(age: usize, text: &str) -> Value {
    let [first, second, rest] = Vec::from_iter(text.splitn(3, ' '))[..] else { panic!("{text}") };
    let (kind, path, mut object) = if first.contains('/') {
        let mut ingress = crate::ingress::tests::ingress_from_words(age, rest);
        ingress["spec"]["ingressClassName"] = json!(second);
        ("Ingress", first, ingress)
    } else {
        (first, second, skiff_text::yaml::read(rest).unwrap())
    };
    let (namespace, name) = path.split_once('/').unwrap();
    object["kind"] = json!(kind);
    object["metadata"]["namespace"] = json!(namespace);
    object["metadata"]["name"] = json!(name);
    if object["apiVersion"].is_null() {
        let known_kind = Kind::ALL.iter().find(|known| known.name() == kind);
        object["apiVersion"] = json!(known_kind.map(|known| known.api_version()));
    }
    object
}

/// Checks `objects`, and asserts that each `|`-separated part of `expected` occurs in one finding,
/// in the same order.
#[track_caller]
fn assert_findings(input: Input, objects: &str, expected: &str) {
    let all = objects.split("; ").enumerate().map(|(age, text)| parse_object(age, text)).collect();
    let findings = check(&Input { objects: all, ..input }).findings;
    let found = Vec::from_iter(
        findings
            .iter()
            .map(|finding| format!("{} {} {}", finding.object, finding.effect, finding.message)),
    );
    let expected = Vec::from_iter(expected.split_terminator('|'));
    let fits = found.iter().zip(&expected).all(|(line, part)| line.contains(part));
    assert!(fits && found.len() == expected.len(), "{objects}: {found:#?}");
}

#[test]
fn differences_are_found_and_absent_objects_are_not() {
    #[rustfmt::skip]
    let cases = [
        ("a/1 nginx h.x/a default tls:h.x:s auth-type=basic auth-secret=s auth-tls-secret=s custom-headers=m default-backend=e", ""),
        ("a/1 nginx h.x/a(/|$)(.*) rewrite-target=/$2 auth-url=http://o.test auth-proxy-set-headers=m auth-cache-key=k", ""),
        ("a/1 skiff Prefix:h.x/a; b/2 nginx o.x/", ""),
        ("a/1 nginx h.x/ enable-modsecurity=true limit-rate=5 limit-rps=1", "closed Skiff cannot|ignored nginx.|note limit-rps"),
        ("a/1 nginx h.x/ auth-type=basic auth-secret=b/s", "copy it to a"),
        ("a/1 nginx h.x/ auth-type=basic auth-secret=s; Secret a/s stringData: {auth: 'u:{PLAIN}p'}", ""),
        ("a/1 nginx h.x/ auth-type=basic auth-secret=s; Secret a/s data: {auth: '<fill in>'}", ""),
        ("a/1 skiff h.x/a", "differs ImplementationSpecific path /a: http://h.x/a-x gets a 404"),
        ("a/1 skiff h.x/ default", "differs defaultBackend: http://unknown.invalid"),
        ("a/1 skiff h.x/ tls:h.x:s; a/2 skiff Prefix:h.x/b", "HSTS|redirected to HTTPS"),
        ("a/1 nginx Prefix:h.x/a; b/2 nginx h.x/b use-regex=true", "into one namespace|share h.x|share h.x"),
        ("a/1 nginx Exact:h.x/a use-regex=true", "stays exact"),
        ("a/1 nginx h.x/; Service a/web spec: {type: ExternalName, externalName: db.b}; Service b/db spec: {}", "ReferenceGrant"),
        ("a/1 nginx h.x/; Service a/web spec: {type: ExternalName, externalName: example.com}", ""),
        ("a/1 traefik h.x/; a/2 nginx-internal o.x/", "a/1 closed nothing serves|nginx-internal differs"),
        ("a/1 traefik h.x/; IngressClass /traefik spec: {controller: traefik.io/ingress-controller}", "a/1 note"),
        ("a/1 nginx h.x/; Service a/web spec: {selector: {a: b}, ports: [{port: 8, targetPort: 80}]}", ""),
        ("a/1 nginx h.x/; Service a/web spec: {selector: {a: b}, ports: [{port: 8, targetPort: 81}]}", "no TCP port 80"),
        ("a/1 nginx h.x/ x=y; IngressClass /nginx spec: {controller: k8s.io/ingress-nginx}", "a/1 ignored|nginx note"),
        ("a/1 nginx h.x/; a/1 nginx o.x/", "several definitions"),
        ("Ingress a/1 {apiVersion: extensions/v1beta1, spec: {backend: {serviceName: s, servicePort: http}}}", ""),
        ("Ingress a/1 spec: {rule: []}", "must be specified|unknown field spec.rule"),
        ("Service n/c spec: {selector: {app: ingress-nginx}, loadBalancerSourceRanges: [10.0.0.0/8]}", "ignored the Service is internal"),
        ("Service n/c spec: {selector: {app: ingress-nginx}}; Service n/d spec: {loadBalancerSourceRanges: [10.0.0.0/8]}", ""),
        ("ConfigMap n/nginx-configuration data: {x: z}; ConfigMap n/nginx-configuration data: {}", "several definitions"),
        ("a/1 nginx h.x/; a/2 nginx h.x/", "a/2 note"),
        ("ingress a/1 apiVersion: networking.k8s.io/v1", "has no kind"),
        ("TrafficPolicy a/p spec: {jwt: {jwksURL: 'http://login.b:80/keys'}}; Service b/login spec: {}", "a/p closed"),
        ("TrafficPolicy a/p spec: {externalAuth: {url: 'http://login.b.svc'}}", "ReferenceGrant"),
        ("TrafficPolicy a/p spec: {externalAuth: {url: 'http://login.b.svc'}}; ReferenceGrant b/g spec: \
          {from: [{group: gateway.skiff.dev, kind: TrafficPolicy, namespace: a}], to: [{group: '', kind: Service}]}", ""),
        ("a/1 nginx h.x/ auth-url=http://login.b/; a/2 nginx o.x/ auth-url=http://other.b/; Service b/login spec: {}", "a/1 closed"),
        ("Ingress a/1 spec: {rules: 1}", "refuses this object"),
        ("a/1 skiff h.x/ tls:h.x:s; ConfigMap n/ingress-nginx-controller data: {hsts: 'true', x: z}", "ignored x|there: hsts"),
        ("ConfigMap n/m data: {'22': 'a/git:22'}; Deployment n/d spec: {template: {spec: {containers: [{args: \
          [/nginx-ingress-controller, '--tcp-services-configmap=$(POD_NAMESPACE)/m', --annotations-prefix, p]}]}}}", "TCPRoute|access rules are lost"),
    ];
    for (objects, expected) in cases {
        assert_findings(Input::default(), objects, expected);
    }
}

#[test]
fn a_warning_has_its_effect_whatever_it_quotes() {
    #[rustfmt::skip]
    let cases = [
        ("a/1 nginx h.x/ ssl-redirect=maybe", "ignored annotation ssl-redirect"),
        ("a/1 nginx h.x/ auth-tls-secret=b/s", "closed annotation auth-tls-secret"),
        ("a/1 nginx h.x/ guard ssl-passthrough=true", "ignored ssl-passthrough is ignored"),
        ("a/1 nginx h.x/( use-regex=true", "ignored invalid regular expression"),
        ("a/1 nginx h.x/( use-regex=true guard", "closed invalid regular expression"),
        ("a/1 nginx h.x/ canary=true", "ignored no Ingress of this namespace"),
        ("ConfigMap n/nginx-configuration data: {block-cidrs: x}", "closed block-cidrs"),
        ("ConfigMap n/nginx-configuration data: {hsts: get a 503}", "ignored hsts"),
    ];
    for (objects, expected) in cases {
        assert_findings(Input::default(), objects, expected);
    }
}

#[test]
fn facts_about_the_cluster_count() {
    assert_findings(
        Input { is_upgraded: true, ..Input::default() },
        "a/1 nginx h.x/a",
        "ingress-nginx-defaults",
    );
    assert_findings(
        Input { nginx_defaults: Some(true), ..Input::default() },
        "a/1 skiff h.x/a",
        "",
    );
    let k3s =
        "a/1 traefik h.x/; IngressClass /traefik spec: {controller: traefik.io/ingress-controller}";
    assert_findings(Input { is_foreign: true, ..Input::default() }, k3s, "a/1 closed");
    assert_findings(
        Input { hides_classes: true, ..Input::default() },
        "a/1 traefik h.x/",
        "a/1 note",
    );
    let namespace = Some("b".to_owned());
    assert_findings(
        Input { namespace, ..Input::default() },
        "a/1 nginx h.x/; b/2 nginx h.x/b",
        "b/2 differs",
    );
    let nonexistent = [Name::new("Service", "a", "web")].into();
    assert_findings(
        Input { nonexistent, ..Input::default() },
        "a/1 nginx h.x/",
        "closed Service a/web",
    );
    let nonexistent = [Name::new("Service", "a", "web")].into();
    let mock =
        "TrafficPolicy a/p spec: {targetRefs: [{kind: Ingress, name: i}], fixedResponse: {}}";
    assert_findings(
        Input { nonexistent, ..Input::default() },
        &format!("a/i nginx h.x/; {mock}"),
        "",
    );
}
