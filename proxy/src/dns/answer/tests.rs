//! Tests of the answers for cluster names. The expected values are the answers that CoreDNS gives.

use std::collections::BTreeMap;

use super::*;
use crate::view::{ServicePort, Slice};

fn default_zone() -> Zone {
    let pods = "10.244.0.0/16".parse().unwrap();
    let services = "10.96.0.0/16".parse().unwrap();
    Zone::new("cluster.local", [10, 96, 0, 10].into(), pods, services)
}

fn service_port(name: &str, protocol: Protocol, port: u16) -> ServicePort {
    ServicePort { name: name.to_owned(), protocol, port, node_port: None }
}

fn endpoint(last_octet: u8, hostname: Option<&str>, ready: bool) -> Endpoint {
    Endpoint {
        addresses: vec![[10, 244, 1, last_octet].into()],
        ready,
        serving: ready,
        terminating: false,
        node: None,
        hostname: hostname.map(str::to_owned),
        hints: None,
    }
}

/// Returns a view with the Services for these tests. `web` has a cluster IP. `db`, `empty` and
/// `eager` are headless. All other Services, such as `ext`, are ExternalName aliases.
fn view_with_test_services() -> View {
    let mut view = View::default();
    let mut put = |name: &str, service| view.put_service(&ObjectName::new("shop", name), service);
    put(
        "web",
        Service {
            cluster_ips: vec![[10, 96, 0, 7].into()],
            ports: vec![
                service_port("http", Protocol::Tcp, 80),
                service_port("dns", Protocol::Udp, 53),
            ],
            ..Service::default()
        },
    );
    let headless = Service { headless: true, ..Service::default() };
    put(
        "db",
        Service { ports: vec![service_port("sql", Protocol::Tcp, 5432)], ..headless.clone() },
    );
    put("empty", headless.clone());
    put("eager", Service { publish_not_ready: true, ..headless });
    for (name, target) in [
        ("ext", "example.org"),
        ("alias", "web.shop.svc.cluster.local"),
        ("far", "ext.shop.svc.cluster.local."),
        ("loop", "loop.shop.svc.cluster.local"),
        ("void", "gone.shop.svc.cluster.local"),
    ] {
        put(name, Service { external_name: Some(target.to_owned()), ..Service::default() });
    }
    let ports = BTreeMap::from([(("sql".to_owned(), Protocol::Tcp), 5432)]);
    let endpoints =
        vec![endpoint(1, Some("db-0"), true), endpoint(2, None, true), endpoint(3, None, false)];
    let slice_and_service_names =
        |name: &str| (ObjectName::new("shop", &format!("{name}-1")), ObjectName::new("shop", name));
    let (slice, db) = slice_and_service_names("db");
    view.put_slice(&slice, &db, Slice { ports, endpoints });
    let (slice, eager) = slice_and_service_names("eager");
    let endpoints = vec![endpoint(4, None, false)];
    view.put_slice(&slice, &eager, Slice { endpoints, ..Slice::default() });
    let (slice, web) = slice_and_service_names("web");
    let endpoints = vec![endpoint(5, Some("web-0"), true)];
    view.put_slice(&slice, &web, Slice { endpoints, ..Slice::default() });
    view
}

/// Resolves `name`, and formats the answer as the short text that the test cases expect.
fn answer_as_text(name: &str, kind: RecordType) -> String {
    let name = Name::from_ascii(format!("{name}.")).unwrap();
    let line = |record: &Record| format!("{} {}", record.record_type(), record.data);
    let lines = |records: &[Record]| records.iter().map(line).collect::<Vec<_>>().join(", ");
    match answer(&name, kind, &default_zone(), &view_with_test_services()) {
        Answer::Records { answers, additionals } if additionals.is_empty() => lines(&answers),
        Answer::Records { answers, additionals } => {
            format!("{} + {}", lines(&answers), lines(&additionals))
        }
        Answer::Alias { records, target } => format!("{} -> {target}", lines(&records)),
        Answer::NoData => "nodata".to_owned(),
        Answer::NoName => "nxdomain".to_owned(),
        Answer::Elsewhere => "forward".to_owned(),
    }
}

#[test]
fn questions_and_answers() {
    use RecordType as R;
    let cases = [
        // Services with a cluster IP.
        ("web.shop.svc.cluster.local", R::A, "A 10.96.0.7"),
        ("WEB.Shop.svc.Cluster.Local", R::A, "A 10.96.0.7"),
        ("web.shop.svc.cluster.local", R::AAAA, "nodata"),
        ("nothing.shop.svc.cluster.local", R::A, "nxdomain"),
        ("web.nowhere.svc.cluster.local", R::A, "nxdomain"),
        ("any.web.shop.svc.cluster.local", R::A, "nxdomain"),
        (
            "_http._tcp.web.shop.svc.cluster.local",
            R::SRV,
            "SRV 0 100 80 web.shop.svc.cluster.local. + A 10.96.0.7",
        ),
        ("_http._tcp.web.shop.svc.cluster.local", R::A, "A 10.96.0.7"),
        ("_http._udp.web.shop.svc.cluster.local", R::SRV, "nxdomain"),
        ("_tcp.web.shop.svc.cluster.local", R::SRV, "nxdomain"),
        (
            "dns.udp.web.shop.svc.cluster.local",
            R::SRV,
            "SRV 0 100 53 web.shop.svc.cluster.local. + A 10.96.0.7",
        ),
        (
            "web.shop.svc.cluster.local",
            R::SRV,
            "SRV 0 50 80 web.shop.svc.cluster.local., \
             SRV 0 50 53 web.shop.svc.cluster.local. + A 10.96.0.7",
        ),
        ("web-0.web.shop.svc.cluster.local", R::A, "A 10.244.1.5"),
        ("5.1.244.10.in-addr.arpa", R::PTR, "PTR web-0.web.shop.svc.cluster.local."),
        ("7.0.96.10.in-addr.arpa", R::PTR, "PTR web.shop.svc.cluster.local."),
        ("7.0.96.10.in-addr.arpa", R::A, "nodata"),
        // Headless services.
        ("db.shop.svc.cluster.local", R::A, "A 10.244.1.1, A 10.244.1.2"),
        ("db-0.db.shop.svc.cluster.local", R::A, "A 10.244.1.1"),
        ("10-244-1-2.db.shop.svc.cluster.local", R::A, "A 10.244.1.2"),
        ("10-244-1-3.db.shop.svc.cluster.local", R::A, "nxdomain"),
        ("db-0.db.shop.svc.cluster.local", R::AAAA, "nodata"),
        (
            "_sql._tcp.db.shop.svc.cluster.local",
            R::SRV,
            "SRV 0 50 5432 db-0.db.shop.svc.cluster.local., \
             SRV 0 50 5432 10-244-1-2.db.shop.svc.cluster.local. + A 10.244.1.1, A 10.244.1.2",
        ),
        ("1.1.244.10.in-addr.arpa", R::PTR, "PTR db-0.db.shop.svc.cluster.local."),
        (
            "db.shop.svc.cluster.local",
            R::SRV,
            "SRV 0 50 5432 db-0.db.shop.svc.cluster.local., \
             SRV 0 50 5432 10-244-1-2.db.shop.svc.cluster.local. + A 10.244.1.1, A 10.244.1.2",
        ),
        (
            "db-0.db.shop.svc.cluster.local",
            R::SRV,
            "SRV 0 100 5432 db-0.db.shop.svc.cluster.local. + A 10.244.1.1",
        ),
        ("empty.shop.svc.cluster.local", R::A, "nxdomain"),
        ("eager.shop.svc.cluster.local", R::SRV, "nodata"),
        ("eager.shop.svc.cluster.local", R::A, "A 10.244.1.4"),
        // ExternalName Services, which are aliases.
        ("ext.shop.svc.cluster.local", R::A, "CNAME example.org. -> example.org."),
        ("ext.shop.svc.cluster.local", R::CNAME, "CNAME example.org."),
        ("alias.shop.svc.cluster.local", R::A, "CNAME web.shop.svc.cluster.local., A 10.96.0.7"),
        (
            "far.shop.svc.cluster.local",
            R::AAAA,
            "CNAME ext.shop.svc.cluster.local., CNAME example.org. -> example.org.",
        ),
        ("loop.shop.svc.cluster.local", R::A, "nodata"),
        ("void.shop.svc.cluster.local", R::A, "nodata"),
        ("ext.shop.svc.cluster.local", R::SRV, "nodata"),
        // The names of pods, which contain the pod's address.
        ("10-244-1-9.shop.pod.cluster.local", R::A, "A 10.244.1.9"),
        ("10-244-1.shop.pod.cluster.local", R::A, "nxdomain"),
        // The zone itself, and names without records.
        ("dns-version.cluster.local", R::TXT, "TXT 1.1.0"),
        ("dns-version.cluster.local", R::A, "nodata"),
        ("cluster.local", R::A, "nodata"),
        ("cluster.local", R::NS, "NS ns.dns.cluster.local."),
        ("ns.dns.cluster.local", R::A, "A 10.96.0.10"),
        ("svc.cluster.local", R::A, "nodata"),
        ("shop.svc.cluster.local", R::A, "nodata"),
        ("nowhere.svc.cluster.local", R::A, "nxdomain"),
        ("example.org.cluster.local", R::A, "nxdomain"),
        // Names outside the cluster are forwarded, but unused addresses in the cluster's ranges are
        // not.
        ("example.org", R::A, "forward"),
        ("mycluster.local", R::A, "forward"),
        ("9.9.244.10.in-addr.arpa", R::PTR, "nxdomain"),
        ("1.2.0.192.in-addr.arpa", R::PTR, "forward"),
    ];
    for (name, kind, expected) in cases {
        assert_eq!(answer_as_text(name, kind), expected, "{name} {kind}");
    }
}
