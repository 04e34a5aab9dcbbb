//! `port-forward`: listens on local ports and forwards each connection to a pod.

use anyhow::{Context, bail};
use clap::Args;
use futures::FutureExt;
use k8s_openapi::api::core::v1::{Pod, Service, ServicePort};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use tokio::net::TcpListener;

use crate::skiffctl::advanced::wait;
use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::target::{self, PodPurpose};
use crate::skiffctl::shared::typed::{self, decode, items};
use crate::skiffctl::shared::{duration, pod_port, streams};

/// The arguments of `skiffctl port-forward`.
#[derive(Debug, Args)]
pub(crate) struct PortForwardArgs {
    /// The pod to forward to, as POD or as TYPE/NAME of its workload or Service
    target: String,
    /// The ports to forward: PORT, LOCAL:REMOTE, or :REMOTE to use any free local port
    #[arg(required = true)]
    ports: Vec<String>,
    /// Addresses to listen on; localhost means 127.0.0.1 and ::1
    #[arg(long, value_delimiter = ',', default_value = "localhost")]
    address: Vec<String>,
    /// How long to wait for a workload or Service to have a pod
    #[arg(long, default_value = "1m0s", value_name = "TIME")]
    pod_running_timeout: String,
}

/// A local port, and the pod's port to which its connections are forwarded.
#[derive(Debug, PartialEq)]
pub(crate) struct PortMapping {
    local: u16,
    pub(crate) remote: u16,
}

pub(crate) async fn run(session: &Session, args: PortForwardArgs) -> anyhow::Result<()> {
    wait::wait_for_first_pod(session, &args.target, duration::parse(&args.pod_running_timeout)?)
        .await?;
    let pod: Pod =
        decode(&target::find_best_pod(session, &args.target, PodPurpose::Stream).await?)?;
    let name = typed::text(&pod.metadata.name);
    let phase = skiff_api::pod::phase(&pod);
    if phase != "Running" {
        bail!("unable to forward port because pod is not running. Current status={phase}");
    }
    let service: Option<Service> = match args.target.split_once('/') {
        Some((word, service)) => {
            let kind = session.kinds().await?.find(word)?;
            let is_service = kind.plural_with_group() == "services";
            let path = kind.object_path(&session.namespace, service);
            if is_service { Some(decode(&session.get(&path).await?)?) } else { None }
        }
        None => None,
    };
    let mut listeners = Vec::new();
    for port in &args.ports {
        let forward = plan_forward(port, service.as_ref(), &pod)?;
        listeners.extend(listen_on_addresses(&args.address, &forward).await?);
    }
    let api = streams::pod_api(session, &session.namespace)?;
    let accepting = listeners.into_iter().map(|(listener, remote)| {
        let api = api.clone();
        async move {
            loop {
                let (stream, _) = listener.accept().await?;
                eprintln!("Handling connection for {}", listener.local_addr()?.port());
                let api = api.clone();
                let name = name.to_owned();
                let forwarding = async move {
                    if let Err(error) = pod_port::forward(&api, &name, remote, stream).await {
                        eprintln!("error: forwarding to port {remote} of pod {name}: {error:#}");
                    }
                };
                tokio::spawn(forwarding.boxed());
            }
        }
    });
    let pods = session.kinds().await?.find("pods")?;
    let gone = wait::wait_until_object_deleted(
        session,
        pods,
        &session.namespace,
        name,
        pod.metadata.uid.as_deref(),
    );
    let served: anyhow::Result<Vec<()>> = tokio::select! {
        served = futures::future::try_join_all(accepting) => served,
        Ok(()) = gone => bail!("lost connection to pod {name}: it was deleted"),
    };
    served.map(drop)
}

/// Listens on the local port at every address. `localhost` stands for both `127.0.0.1` and `::1`,
/// and it is enough if one of the two can be bound. Returns each listener with the pod's port.
async fn listen_on_addresses(
    addresses: &[String],
    forward: &PortMapping,
) -> anyhow::Result<Vec<(TcpListener, u16)>> {
    let mut listeners = Vec::new();
    let mut local = forward.local;
    crate::published::warn_if_unpublished(local);
    for address in addresses {
        let loopback = ["127.0.0.1", "::1"];
        let hosts = if address == "localhost" { &loopback[..] } else { &[address.as_str()][..] };
        let mut failed = None;
        let count_before = listeners.len();
        for host in hosts {
            match crate::published::listen(host, local).and_then(TcpListener::from_std) {
                Ok(listener) => {
                    let bound = listener.local_addr()?;
                    // If the kernel chose the port, use the same port for the remaining addresses.
                    local = bound.port();
                    println!("Forwarding from {bound} -> {}", forward.remote);
                    listeners.push((listener, forward.remote));
                }
                Err(error) => failed = Some(error),
            }
        }
        if let Some(error) = failed.filter(|_| listeners.len() == count_before) {
            return Err(error)
                .with_context(|| format!("unable to listen on port {local} of {address}"));
        }
    }
    Ok(listeners)
}

/// Parses a port argument such as `LOCAL:REMOTE`, and finds the pod's port. `REMOTE` can be a
/// number or a name. If `service` is given, `REMOTE` is a port of that Service, and is translated
/// to its target port.
pub(crate) fn plan_forward(
    text: &str,
    service: Option<&Service>,
    pod: &Pod,
) -> anyhow::Result<PortMapping> {
    let (local, remote) = match text.split_once(':') {
        Some((local, remote)) => (Some(local), remote),
        None => (None, text),
    };
    let mut target_port = IntOrString::String(remote.to_owned());
    let mut number = remote.parse::<u16>().ok();
    if let Some(service) = service {
        let service_port = find_service_port(service, remote)?;
        number = number.or(u16::try_from(service_port.port).ok());
        target_port =
            service_port.target_port.clone().unwrap_or(IntOrString::Int(service_port.port));
    }
    let remote = match target_port {
        IntOrString::Int(port) => u16::try_from(port).ok(),
        IntOrString::String(port) => {
            port.parse::<u16>().ok().or_else(|| find_named_container_port(pod, &port))
        }
    };
    let remote = remote.filter(|port| *port > 0);
    let remote = remote.with_context(|| {
        format!(
            "{text:?} does not refer to a port of the pod; use the form PORT, LOCAL:REMOTE or \
             :REMOTE"
        )
    })?;
    let local = match local {
        Some("") => 0,
        Some(port) => {
            port.parse().with_context(|| format!("{port:?} is not a valid local port number"))?
        }
        None => number.unwrap_or(remote),
    };
    Ok(PortMapping { local, remote })
}

/// Finds a port of a Service by its name or its number.
fn find_service_port<'a>(service: &'a Service, wanted: &str) -> anyhow::Result<&'a ServicePort> {
    let number = wanted.parse::<u16>().ok().map(i32::from);
    let mut ports = service.spec.iter().flat_map(|spec| items(&spec.ports));
    let port = ports.find(|port| port.name.as_deref() == Some(wanted) || Some(port.port) == number);
    let name = typed::text(&service.metadata.name);
    port.with_context(|| format!("Service {name:?} does not have a service port {wanted}"))
}

fn find_named_container_port(pod: &Pod, name: &str) -> Option<u16> {
    let spec = skiff_api::pod::spec(pod);
    let containers = spec.containers.iter().chain(items(&spec.init_containers));
    let mut ports = containers.flat_map(|container| items(&container.ports));
    let port = ports.find(|port| port.name.as_deref() == Some(name))?;
    u16::try_from(port.container_port).ok()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn ports_are_found_by_number_and_name() {
        let pod =
            json!({"spec": {"containers": [{"ports": [{"name": "http", "containerPort": 8080}]}]}});
        let service = json!({"metadata": {"name": "s"}, "spec": {"ports": [
            {"name": "web", "port": 80, "targetPort": "http"}, {"name": "raw", "port": 81}]}});
        let pod: Pod = decode(&pod).unwrap();
        let service: Service = decode(&service).unwrap();
        let plan = |text: &str, service: Option<&Service>| {
            plan_forward(text, service, &pod).ok().map(|forward| (forward.local, forward.remote))
        };
        let cases = [
            ("80", None, Some((80, 80))),
            ("8000:80", None, Some((8000, 80))),
            (":80", None, Some((0, 80))),
            ("http", None, Some((8080, 8080))),
            ("9000:http", None, Some((9000, 8080))),
            ("80", Some(&service), Some((80, 8080))),
            ("5000:web", Some(&service), Some((5000, 8080))),
            ("81", Some(&service), Some((81, 81))),
            ("82", Some(&service), None),
            ("0", None, None),
            ("a:80", None, None),
            ("70000", None, None),
            ("1:2:3", None, None),
        ];
        for (text, service, expected) in cases {
            assert_eq!(plan(text, service), expected, "{text}");
        }
    }
}
