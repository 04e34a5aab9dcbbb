//! Sample Services and pods for the tests of the endpoint controllers.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, Service, ServicePort, ServiceSpec};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use crate::testing;

/// Returns the Service `web`, which has one port and selects the pods with `app=web`.
pub(crate) fn service(port: i32, target_port: Option<IntOrString>) -> Service {
    Service {
        metadata: testing::meta("web"),
        spec: Some(ServiceSpec {
            cluster_ip: Some("10.96.0.7".into()),
            selector: testing::labels(&[("app", "web")]),
            ports: Some(vec![ServicePort { port, target_port, ..ServicePort::default() }]),
            ..ServiceSpec::default()
        }),
        status: None,
    }
}

/// Returns a ready pod that has the IP address `ip`.
pub(crate) fn pod(name: &str, ip: &str) -> Pod {
    let mut pod = testing::ready_pod(name, Timestamp::UNIX_EPOCH);
    pod.status.as_mut().unwrap().pod_ip = Some(ip.into());
    pod
}
