//! Tests the checks of calls with invented objects and observations. `tests/e2e/mistakes/calls.yaml`
//! tests them with real pods.

use jiff::Timestamp;
use serde_json::{Value, json};

use super::*;
use crate::cluster::{Mark, Version};
use crate::facts::Facts;
use crate::trace::{Diagnosis, State, Step};

const NOW: i64 = 1000;

/// A cluster with the namespaces `shop` and `data`. The traced pod is `web` in `shop`.
struct World {
    clusters: BTreeMap<&'static str, Cluster>,
    answers: CallAnswers,
    /// The number of applications so far, which makes their addresses unique.
    application_count: u8,
}

impl World {
    fn new() -> Self {
        let clusters = ["shop", "data"].map(|name| (name, Cluster::default())).into();
        let mut world = Self { clusters, answers: CallAnswers::default(), application_count: 0 };
        for name in ["shop", "data"] {
            let labels = json!({"kubernetes.io/metadata.name": name});
            for cluster in world.clusters.values_mut() {
                put(cluster, Kind::Namespace, "", name, json!({"metadata": {"labels": labels}}));
            }
            world.answers.by_namespace.insert(name.into(), answers_at_now());
        }
        world
    }

    /// Creates the traced pod `web` with the address 10.244.0.1, and the application `shop/api` with
    /// the cluster IP 10.96.0.2.
    fn with_web_and_api(web: Value) -> Self {
        let mut world = Self::new();
        world.add("shop/web", json!({"pod": web}));
        world.add("shop/api", json!({}));
        world
    }

    /// Adds a ready pod that listens on 8080, and a Service of the same name with the port 80.
    /// `changes` has merge patches for the `pod`, the `service` and its `slice`.
    fn add(&mut self, full_name: &str, changes: Value) {
        let (namespace, name) = full_name.split_once('/').unwrap();
        self.application_count += 1;
        let pod_ip = format!("10.244.0.{}", self.application_count);
        let cluster_ip = format!("10.96.0.{}", self.application_count);
        let uid = format!("{namespace}/Pod/{name}");
        let pod = json!({
            "metadata": {"labels": {"app": name}},
            "spec": {"nodeName": "a", "restartPolicy": "Always", "containers": [{"name": "c"}]},
            "status": {
                "podIP": pod_ip, "podIPs": [{"ip": pod_ip}],
                "conditions": [{"type": "Ready", "status": "True"}],
                "containerStatuses": [{"name": "c", "ready": true, "state": {"running": {}}}],
            },
        });
        let service = json!({"spec": {
            "clusterIPs": [cluster_ip], "selector": {"app": name},
            "ports": [{"port": 80, "targetPort": 8080}],
        }});
        let slice = json!({
            "metadata": {"labels": {"kubernetes.io/service-name": name}},
            "ports": [{"port": 8080}],
            "endpoints": [{"addresses": [pod_ip], "targetRef": {"name": name, "uid": uid}}],
        });
        let objects = [
            (Kind::Pod, "pod", pod),
            (Kind::Service, "service", service),
            (Kind::EndpointSlice, "slice", slice),
        ];
        for (kind, key, mut object) in objects {
            merge(&mut object, changes.get(key).unwrap_or(&json!({})));
            put(self.clusters.get_mut(namespace).unwrap(), kind, namespace, name, object);
        }
        let facts = serde_json::from_value(json!({"sockets": {"tcp": ["0.0.0.0:8080"]}})).unwrap();
        let Facts(nodes) = &mut self.answers.by_namespace.get_mut(namespace).unwrap().facts;
        let of_node = nodes.entry("a".into()).or_insert_with(|| Ok(BTreeMap::new()));
        of_node.as_mut().unwrap().insert(uid, facts);
    }

    fn add_policy(&mut self, namespace: &str, spec: Value) {
        let cluster = self.clusters.get_mut(namespace).unwrap();
        put(cluster, Kind::NetworkPolicy, namespace, "rules", json!({"spec": spec}));
    }

    /// Sets what the node has seen of a pod. Each of the `lookups` is a query, the time for which it
    /// has failed, and its age. Each of the `connections` is a destination, an outcome and an age.
    fn observe(
        &mut self,
        pod: &str,
        lookups: &[(&str, Option<i64>, i64)],
        connections: &[(&str, &str, i64)],
    ) {
        let lookups = lookups.iter().map(|(name, failing_for, age)| {
            let name = name.replace('*', "cluster.local");
            json!({"name": name, "failingForSeconds": failing_for, "ageSeconds": age})
        });
        let connections = connections.iter().map(|(destination, outcome, age)| {
            json!({"destination": destination, "outcome": outcome, "ageSeconds": age})
        });
        let observations =
            json!({"lookups": Vec::from_iter(lookups), "connections": Vec::from_iter(connections)});
        let observations = serde_json::from_value(observations).unwrap();
        self.answers.observations.insert(pod.replace('/', "/Pod/"), observations);
    }

    fn with_graph<T>(&self, work: impl FnOnce(&CallGraph<'_>) -> T) -> T {
        let scope = Scope::of(&self.clusters["shop"], &Key::new(Kind::Pod, "shop", "web"), 1);
        let scope = scope.unwrap();
        let clusters = self.clusters.iter().map(|(name, cluster)| (*name, cluster)).collect();
        work(&CallGraph::new(&scope, clusters, &self.answers, answers_at_now().clock))
    }

    fn trace(&self) -> Diagnosis {
        self.with_graph(|graph| graph.diagnosis(&self.answers.by_namespace["shop"]))
    }

    /// Returns the warnings and failures of the trace, one in each line.
    fn alarms(&self) -> String {
        let steps = self.trace().trace.steps;
        let format = |step: &Step| {
            format!("{}: {} {}\n", step.object, step.message, step.advice.as_deref().unwrap_or(""))
        };
        steps.iter().filter(|step| step.state >= State::Warning).map(format).collect()
    }

    #[track_caller]
    fn assert_alarm(&self, expected: &str) {
        let alarms = self.alarms();
        assert_eq!(alarms.lines().count(), 1, "{alarms}");
        assert!(alarms.contains(expected), "{expected:?} is not in {alarms}");
    }
}

fn answers_at_now() -> Answers {
    let dns = Some([10, 96, 0, 10].into());
    Answers { clock: Clock::at_second(NOW), dns, ..Answers::default() }
}

fn put(cluster: &mut Cluster, kind: Kind, namespace: &str, name: &str, mut object: Value) {
    let uid = format!("{namespace}/{}/{name}", kind.name());
    merge(&mut object, &json!({"metadata": {"name": name, "namespace": namespace, "uid": uid}}));
    let mark = Mark { revision: 1, time: Timestamp::from_second(1).ok(), request: None };
    let json = object.to_string();
    let version = Version { json: json.as_bytes(), created: mark.clone(), modified: mark };
    cluster.put(&Key::new(kind, namespace, name), version).unwrap();
}

fn merge(target: &mut Value, patch: &Value) {
    match patch.as_object() {
        Some(fields) => fields.iter().for_each(|(key, value)| merge(&mut target[key], value)),
        None => *target = patch.clone(),
    }
}

/// Returns a patch for a pod that has the variable `URL`.
fn calling(url: &str) -> Value {
    json!({"spec": {"containers": [{"name": "c", "env": [{"name": "URL", "value": url}]}]}})
}

/// Returns the changes for an application whose pod calls `url`, and has exited for `reason`.
fn crashed(url: &str, reason: &str) -> Value {
    let mut pod = calling(url);
    let state = json!({"terminated": {"exitCode": 1, "reason": reason}});
    pod["status"] = json!({"conditions": [], "containerStatuses": [{"name": "c", "state": state}]});
    json!({"pod": pod, "slice": {"endpoints": []}})
}

fn wrong_target_port() -> Value {
    json!({"service": {"spec": {"ports": [{"port": 80, "targetPort": 5000}]}}})
}

#[test]
fn a_working_call_is_shown_and_changes_nothing_else() {
    let diagnosis = World::with_web_and_api(calling("http://api/")).trace();
    let calls = Vec::from_iter(diagnosis.trace.steps.iter().filter(|step| step.is_call()));
    let [call] = &calls[..] else { panic!("{calls:?}") };
    assert_eq!((call.state, &*call.object), (State::Done, "service/api"));
    assert!(call.message.starts_with("Pod web calls api:80 (from variable URL)"));
    assert_eq!((diagnosis.trace.state, diagnosis.root_cause), (State::Done, None));
}

#[test]
fn the_root_cause_comes_first_and_only_warns() {
    let mut world = World::new();
    world.add("shop/web", json!({"pod": calling("http://api")}));
    world.add("shop/api", crashed("http://db.data", "Error"));
    world.add("data/db", wrong_target_port());

    let Diagnosis { trace, root_cause, namespaces, .. } = world.trace();
    let alarms = Vec::from_iter(trace.steps.iter().filter(|step| step.state >= State::Warning));
    let beginnings = ["Pod db listens on 8080", "Pod api cannot", "Pod api: ", "Pod web cannot"];
    assert_eq!(alarms.len(), beginnings.len(), "{alarms:#?}");
    for (step, beginning) in alarms.iter().zip(beginnings) {
        assert!(step.message.starts_with(beginning), "{step:?}");
        assert!(!step.object.starts_with("pod/"), "{step:?}");
    }
    assert_eq!(trace.state, State::Warning);
    assert_eq!(root_cause.as_ref(), Some(&alarms[0].id));
    assert_eq!(namespaces[&alarms[0].id], "data");
    assert!(trace.summary.contains("The root cause is in service/db in namespace data"));
}

#[test]
fn a_ready_tier_leads_to_the_broken_one_even_in_a_cycle() {
    let mut world = World::new();
    world.add("shop/web", json!({"pod": calling("http://api")}));
    world.add("shop/api", json!({"pod": calling("http://web")}));
    world.add("shop/db", wrong_target_port());
    assert_eq!(world.alarms(), "");

    world.observe("shop/api", &[("db.shop.svc.*", None, 1)], &[("10.96.0.3:80", "Refused", 1)]);
    let alarms = world.alarms();
    assert!(alarms.starts_with("service/db: Pod db listens on 8080, not on 5000"), "{alarms}");
    assert!(
        alarms.contains("Pod api cannot call db:80 (a call that its node has seen)"),
        "{alarms}"
    );
}

#[test]
fn a_failed_call_is_not_blamed_for_a_lack_of_memory() {
    for (reason, is_blamed) in [("Error", true), ("OOMKilled", false)] {
        let mut world = World::new();
        world.add("shop/web", crashed("http://db", reason));
        world.add("shop/db", wrong_target_port());
        let Diagnosis { trace, root_cause, .. } = world.trace();
        let last = trace.steps.last().unwrap();
        assert_eq!((trace.state, &*last.object), (State::Failed, "pod/web"));
        assert_eq!(root_cause.is_some(), is_blamed);
        let advice = last.advice.as_deref().unwrap_or_default();
        assert_eq!(advice.starts_with("First fix the warning about service/db"), is_blamed);
    }
}

#[test]
fn a_policy_is_compared_with_the_call() {
    let pods = |app: &str| json!({"podSelector": {"matchLabels": {"app": app}}});
    let shop = json!({"matchLabels": {"kubernetes.io/metadata.name": "shop"}});
    let web = json!({"namespaceSelector": shop, "podSelector": {"matchLabels": {"app": "web"}}});
    let wrong_namespace = json!({"namespaceSelector": {"matchLabels": {"name": "shop"}}});
    let cases = [
        (&web, json!({"port": 8080}), None),
        (&web, json!({"port": 80}), Some("replace 80 with 8080")),
        (&web, json!({"port": 8080, "protocol": "UDP"}), Some("protocol of port 8080 to TCP")),
        (&web, json!({"port": "http"}), Some("opens http/TCP, but the server's pod has port 8080")),
        (&pods("web"), json!({}), Some("Add the namespaceSelector")),
        (&pods("wbe"), json!({}), Some("replace app=wbe with app=web")),
        (&pods("db"), json!({}), Some("Add a peer with the podSelector app=web and the namespace")),
        (&wrong_namespace, json!({}), Some("name=shop, which namespace shop lacks")),
        (&pods("db"), json!({"port": 9}), Some("Add an ingress rule for port 8080/TCP")),
    ];
    for (peer, port, expected) in cases {
        let mut world = World::with_web_and_api(calling("http://db.data"));
        world.add("data/db", json!({}));
        let rule = json!({"from": [peer], "ports": [port]});
        world.add_policy("data", json!({"policyTypes": ["Ingress"], "ingress": [rule]}));
        match expected {
            Some(expected) => world.assert_alarm(expected),
            None => assert_eq!(world.alarms(), ""),
        }
    }
}

#[test]
fn the_callers_own_policy_is_checked_and_reported_once() {
    let dns = json!({"ports": [{"port": 53, "protocol": "UDP"}]});
    let cases = [(json!([dns]), "Add an egress rule for port 8080/TCP"), (json!([]), "port 53")];
    for (rules, expected) in cases {
        let mut world = World::with_web_and_api(calling("http://api"));
        world.add_policy("shop", json!({"policyTypes": ["Egress"], "egress": rules}));
        world.assert_alarm(expected);
        let Diagnosis { trace, root_cause, .. } = world.trace();
        assert_eq!(trace.state, State::Warning);
        assert_eq!(root_cause.as_ref(), trace.steps.last().map(|step| &step.id));
    }
}

#[test]
fn the_rule_for_dns_is_not_widened() {
    let dns =
        json!({"to": [{"namespaceSelector": {}}], "ports": [{"port": 53, "protocol": "UDP"}]});
    let mistyped = json!({"to": [{"podSelector": {"matchLabels": {"app": "aip"}}}]});
    let cases = [
        (json!([dns, mistyped]), "replace app=aip with app=api"),
        (json!([dns]), "Add an egress rule"),
    ];
    for (rules, expected) in cases {
        let mut world = World::with_web_and_api(calling("http://api"));
        world.add_policy("shop", json!({"policyTypes": ["Egress"], "egress": rules}));
        world.assert_alarm(expected);
    }
}

#[test]
fn a_corrected_port_and_a_number_raise_no_alarm() {
    let variable = json!({"name": "MAX_CONNECTIONS_PER_HOST", "value": "100"});
    let mut world = World::with_web_and_api(
        json!({"spec": {"containers": [{"name": "c", "env": [variable]}]}}),
    );
    let connections = [("10.96.0.2:8080", "Refused", 30), ("10.96.0.2:80", "Accepted", 20)];
    world.observe("shop/web", &[], &connections);
    assert_eq!(world.alarms(), "");
}

#[test]
fn a_failed_lookup_is_reported_only_if_it_looks_like_a_mistake() {
    let cases = [
        ("aip", 0, Some("Did you mean api?")),
        ("db", 0, Some("use the name db.data")),
        ("api.data", 0, Some("Service api is in namespace shop, not in data")),
        ("api.svc.cluster.local", 0, Some("Use the name api.shop.svc.cluster.local")),
        ("db.dataa", 0, Some("Use the name db.data.svc.cluster.local")),
        ("dbs.data.svc.cluster.local", 0, Some("Did you mean db.data?")),
        ("billing", 30, Some("namespace shop has no Service billing")),
        ("billing", 0, None),
        ("api.example.com", 30, None),
        ("api.com", 30, None),
        ("metadata.google.internal", 30, None),
        ("web", 30, None),
    ];
    for (host, failing_for, expected) in cases {
        let mut world = World::with_web_and_api(json!({}));
        world.add("data/db", json!({}));
        let elsewhere = &mut world.answers.by_namespace.get_mut("shop").unwrap().elsewhere;
        elsewhere.insert((Kind::Service, "db".into()), vec!["data".into()]);
        let first_query = format!("{host}.shop.svc.*");
        let failing_for = Some(failing_for);
        world.observe("shop/web", &[(&first_query, failing_for, 2), (host, failing_for, 2)], &[]);
        match expected {
            Some(expected) => world.assert_alarm(expected),
            None => assert_eq!(world.alarms(), "", "{host}"),
        }
    }
}

#[test]
fn a_resolver_without_search_domains_needs_the_full_name() {
    let mut world = World::with_web_and_api(json!({}));
    world.observe("shop/web", &[("api", Some(0), 90)], &[]);
    world.assert_alarm("does not add the pod's search domains");

    // The program has found the Service since then.
    world.observe("shop/web", &[("api", Some(0), 90), ("api.shop.svc.*", None, 5)], &[]);
    assert_eq!(world.alarms(), "");
}

#[test]
fn observed_connections_are_explained() {
    let cases = [
        ("10.96.0.2:80", "Accepted", 1, None),
        ("10.96.0.2:8080", "Refused", 1, Some("Use the Service's port 80, because 8080 is its")),
        ("10.96.0.2:80", "Unanswered", 1, Some("get no answer, although the Service has ready")),
        // The cause of an old failure may be gone, and the server listens now.
        ("10.96.0.2:80", "Unanswered", 100, None),
        ("10.96.0.2:80", "Refused", 1, None),
        ("10.96.0.99:80", "Refused", 1, Some("Use the name of a Service instead of an address")),
        ("10.244.0.99:80", "Unanswered", 1, None),
        ("10.244.0.99:80", "Refused", 1, None),
        ("10.96.0.2:8080", "Refused", 200, None),
        ("10.244.0.2:81", "Refused", 1, Some("its connections to pod api are refused")),
    ];
    for (destination, outcome, age, expected) in cases {
        let mut world = World::with_web_and_api(json!({}));
        world.observe("shop/web", &[], &[(destination, outcome, age)]);
        match expected {
            Some(expected) => world.assert_alarm(expected),
            None => assert_eq!(world.alarms(), "", "{destination} {outcome}"),
        }
    }
}

#[test]
fn a_name_that_the_pod_does_not_call_raises_no_alarm() {
    let shared_settings = json!([{"name": "c", "envFrom": [{"configMapRef": {"name": "urls"}}]}]);
    let mut world = World::with_web_and_api(json!({"spec": {"containers": shared_settings}}));
    world.add("shop/db", wrong_target_port());
    let urls = json!({"data": {"DB_URL": "http://db"}});
    put(world.clusters.get_mut("shop").unwrap(), Kind::ConfigMap, "shop", "urls", urls);
    assert_eq!(world.alarms(), "");

    let lookup = [("db.shop.svc.*", None, 1)];
    world.observe("shop/web", &lookup, &[]);
    assert_eq!(world.alarms(), "");

    world.observe("shop/web", &lookup, &[("10.96.0.3:80", "Refused", 1)]);
    assert!(world.alarms().contains("cannot call db:80 (from variable DB_URL)"));
}

#[test]
fn a_headless_service_leads_to_the_ports_and_names_of_its_pods() {
    let cases = [
        ("http://db:8080", None),
        ("http://db", Some("Use port 8080, because a headless Service does not translate ports")),
        ("http://db.db:8080", Some("Set the StatefulSet's serviceName to db")),
        ("http://db-7.db:8080", Some("has no pod with the host name db-7")),
    ];
    for (url, expected) in cases {
        let mut world = World::with_web_and_api(calling(url));
        world.add("shop/db", json!({"service": {"spec": {"clusterIPs": ["None"]}}}));
        match expected {
            Some(expected) => world.assert_alarm(expected),
            None => assert_eq!(world.alarms(), ""),
        }
    }
}

#[test]
fn an_alias_and_the_dns_policy_are_followed() {
    let mut world = World::with_web_and_api(calling("http://store"));
    world.add("data/db", wrong_target_port());
    let alias =
        json!({"spec": {"type": "ExternalName", "externalName": "db.data.svc.cluster.local"}});
    put(world.clusters.get_mut("shop").unwrap(), Kind::Service, "shop", "store", alias);
    assert!(world.alarms().starts_with("service/db: Pod db listens on 8080"));

    let mut web = calling("http://api");
    web["spec"]["dnsPolicy"] = "Default".into();
    World::with_web_and_api(web).assert_alarm("Set dnsPolicy to ClusterFirst");
}

#[test]
fn a_hidden_namespace_reveals_nothing() {
    let mut world = World::with_web_and_api(calling("http://db.data"));
    world.clusters.remove("data");
    assert_eq!(world.with_graph(|graph| graph.questions().namespaces), ["data".into()].into());
    let trace = world.trace().trace;
    assert_eq!(trace.state, State::Done);
    assert!(trace.steps.last().unwrap().message.ends_with("cannot look into namespace data"));

    let connections = [("10.96.7.7:80", "Unanswered", 1), ("10.96.7.8:81", "Refused", 1)];
    world.observe("shop/web", &[], &connections);
    world.assert_alarm("its connections get no answer, and this trace cannot look into namespace");
    assert!(!format!("{:?}", world.trace()).contains("10.96.7."));

    // The pod's own failed lookups are still reported.
    for (host, expected) in [("db.data", "does not resolve"), ("api.data", "is in namespace shop")]
    {
        world.observe("shop/web", &[(&format!("{host}.shop.svc.*"), Some(9), 1)], &[]);
        world.assert_alarm(expected);
    }
}

#[test]
fn the_graph_is_bounded() {
    let mut world = World::new();
    world.add("shop/web", json!({"pod": calling("http://tier-0")}));
    for tier in 0..40 {
        let pod = calling(&format!("http://tier-{}", tier + 1));
        world.add(&format!("shop/tier-{tier}"), json!({"pod": pod}));
    }
    let questions = world.with_graph(|graph| graph.questions());
    assert_eq!(questions.observed_pods.len(), 1 + MAX_CALLED_SERVICES);
    assert_eq!(questions.by_namespace["shop"].logs, [], "the logs of healthy pods are not read");
    assert_eq!(world.alarms(), "");
}

#[test]
fn many_ways_to_one_broken_tier_do_not_multiply_its_steps() {
    let mut world = World::new();
    world.add("shop/web", json!({"pod": calling("http://tier-0")}));
    let ports = [80, 81, 82];
    let service =
        json!({"spec": {"ports": ports.map(|port| json!({"port": port, "targetPort": 8080}))}});
    for tier in 0..15 {
        let env = ports.map(|port| {
            json!({"name": format!("URL_{port}"), "value": format!("http://tier-{}:{port}", tier + 1)})
        });
        let pod = json!({"spec": {"containers": [{"name": "c", "env": env}]}});
        world.add(&format!("shop/tier-{tier}"), json!({"pod": pod, "service": service}));
    }
    world.add("shop/tier-15", wrong_target_port());
    // There is one step for each call, and one for the root cause.
    assert_eq!(world.alarms().lines().count(), 1 + 15 * ports.len() + 1);
}

#[test]
fn the_name_of_a_member_needs_the_service_of_its_stateful_set() {
    let cases = [
        ("http://db.members.shop.svc.cluster.local", "Create a headless Service named members"),
        ("http://db.member", "Replace member with members"),
    ];
    for (url, expected) in cases {
        let mut world = World::with_web_and_api(calling(url));
        world.add("shop/db", json!({"pod": {"spec": {"subdomain": "members"}}}));
        let host = url.trim_start_matches("http://");
        world.observe("shop/web", &[(&format!("{host}.shop.svc.*"), Some(0), 1)], &[]);
        world.assert_alarm(expected);
    }
}

#[test]
fn a_tier_that_is_still_waiting_leads_to_the_broken_one() {
    let mut api = calling("http://db");
    let container = json!({"name": "c", "state": {"running": {}}});
    api["status"] = json!({"conditions": [], "containerStatuses": [container]});
    let mut world = World::new();
    world.add("shop/web", json!({"pod": calling("http://api")}));
    world.add("shop/api", json!({"pod": api, "slice": {"endpoints": []}}));
    world.add("shop/db", wrong_target_port());
    let alarms = world.alarms();
    assert!(alarms.starts_with("service/db: Pod db listens on 8080"), "{alarms}");
}

#[test]
fn an_address_that_the_pod_only_passes_on_raises_no_alarm() {
    for (name, url) in [("SELF_URL", "http://web"), ("CORS_ORIGIN", "http://api")] {
        let containers = json!([{"name": "c", "env": [{"name": name, "value": url}]}]);
        let mut world = World::with_web_and_api(json!({"spec": {"containers": containers}}));
        world.add("shop/replica", json!({"pod": {"metadata": {"labels": {"app": "web"}}}}));
        let outside_only = json!([{"from": [{"ipBlock": {"cidr": "192.0.2.0/24"}}]}]);
        world.add_policy("shop", json!({"policyTypes": ["Ingress"], "ingress": outside_only}));
        assert_eq!(world.alarms(), "", "{name}");
    }
}
