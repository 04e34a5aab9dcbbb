//! The `expose` command creates a Service for the pods of an object, such as a Deployment.

use anyhow::{Context, bail};
use clap::Args;
use serde_json::{Map, Value, json};
use skiff_api::untyped::{Place as _, items};

use crate::skiffctl::args::{DryRun, FileArgs, WriteObjectArgs};
use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::select::SelectArgs;
use crate::skiffctl::shared::target::{self, ObjectSource};
use crate::skiffctl::shared::write::{ResultPrinter, create};

/// The arguments of `skiffctl expose`.
#[derive(Debug, Args)]
pub(crate) struct ExposeArgs {
    /// The objects to expose, as TYPE NAME or TYPE/NAME
    targets: Vec<String>,
    #[command(flatten)]
    files: FileArgs,
    #[command(flatten)]
    write: WriteObjectArgs,
    /// Port of the Service [default: the container's port]
    #[arg(long)]
    port: Option<u16>,
    /// Port of the pods, as a number or a name [default: the Service's port]
    ///
    /// The Service forwards the traffic that it receives to this port.
    #[arg(long, value_name = "PORT")]
    target_port: Option<String>,
    /// Protocol: TCP, UDP or SCTP [default: the container port's protocol, or TCP]
    #[arg(long)]
    protocol: Option<String>,
    /// Name of the Service [default: the object's name]
    #[arg(long)]
    name: Option<String>,
    /// Type of the Service: ClusterIP, NodePort, LoadBalancer or ExternalName
    #[arg(long = "type", value_name = "TYPE")]
    service_type: Option<String>,
    /// Labels that select the pods [default: the object's selector]
    ///
    /// The new Service forwards its traffic to the pods that have these labels.
    #[arg(long)]
    selector: Option<String>,
    /// Labels of the Service, as key=value,… [default: the object's labels]
    #[arg(short = 'l', long)]
    labels: Option<String>,
    /// Fixed cluster IP for the Service, or None for a headless Service
    #[arg(long)]
    cluster_ip: Option<String>,
    /// An IP address outside the cluster at which the Service also accepts traffic
    #[arg(long)]
    external_ip: Option<String>,
    /// With --type=ExternalName: the host name for which the Service is an alias
    #[arg(long, value_name = "HOST", requires = "service_type")]
    external_name: Option<String>,
    /// IP address to request for the load balancer
    #[arg(long)]
    load_balancer_ip: Option<String>,
    /// Session affinity: None, or ClientIP to keep an active client on the same pod
    #[arg(long)]
    session_affinity: Option<String>,
}

pub(crate) async fn run(session: &Session, args: ExposeArgs) -> anyhow::Result<()> {
    let is_external_name = args.service_type.as_deref() == Some("ExternalName");
    if is_external_name && args.external_name.is_none() && args.write.dry_run != DryRun::Client {
        bail!(
            "a service of type ExternalName is an alias for a host; specify the host with \
             --external-name=HOST"
        );
    }
    let report = ResultPrinter::new(&args.write)?;
    let services = session.kinds().await?.find("services")?;
    let select = SelectArgs::from_files(&args.files);
    for found in target::find_objects(session, &args.targets, &select, ObjectSource::Server).await?
    {
        let mut service = plan_service(&args, &found.object, found.name())?;
        if let Some(namespace) = session.global.given_namespace() {
            service.put(&["metadata", "namespace"], namespace);
        }
        let created =
            create(session, &args.write, "expose", services, &found.namespace, service).await?;
        report.print_result(services, created, "exposed")?;
    }
    Ok(())
}

/// Builds the Service for the pods of `object`.
fn plan_service(args: &ExposeArgs, object: &Value, name: &str) -> anyhow::Result<Value> {
    let selector = match args.selector.as_ref().filter(|text| !text.is_empty()) {
        Some(text) => parse_key_values(text.split(','))?,
        // A Service's selector cannot contain `matchExpressions`. Leaving them out would select
        // more pods than the object does.
        None if object["spec"]["selector"]["matchExpressions"].get(0).is_some() => {
            bail!(
                "a service cannot select pods with the matchExpressions of {name}; use --selector"
            )
        }
        None => pod_selector_labels(object).context(
            "the object selects no pods; specify the labels of the pods with --selector",
        )?,
    };
    let ports = plan_ports(args, object);
    if ports.is_empty()
        && args.cluster_ip.as_deref() != Some("None")
        && args.external_name.is_none()
    {
        bail!("couldn't find port via --port flag or introspection");
    }
    let mut service = json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {"name": args.name.as_deref().filter(|name| !name.is_empty()).unwrap_or(name)},
        "spec": {"selector": selector, "ports": ports}
    });
    if let Some(text) = args.labels.as_ref().filter(|text| !text.is_empty()) {
        service.put(&["metadata", "labels"], parse_key_values(text.split(','))?);
    } else if let Some(object_labels) = object["metadata"]["labels"].as_object() {
        service.put(&["metadata", "labels"], json!(object_labels));
    }
    if let Some(kind) = &args.service_type {
        service.put(&["spec", "type"], kind.clone());
    }
    if let Some(address) = &args.cluster_ip {
        service.put(&["spec", "clusterIP"], address.clone());
    }
    if let Some(address) = &args.external_ip {
        service.put(&["spec", "externalIPs"], json!([address]));
    }
    let optional = [
        ("externalName", &args.external_name),
        ("loadBalancerIP", &args.load_balancer_ip),
        ("sessionAffinity", &args.session_affinity),
    ];
    for (field, value) in optional {
        if let Some(value) = value {
            service.put(&["spec", field], value.clone());
        }
    }
    Ok(service)
}

pub(super) fn parse_key_values<'a>(
    pairs: impl Iterator<Item = &'a str>,
) -> anyhow::Result<Map<String, Value>> {
    let mut labels = Map::new();
    for pair in pairs {
        let (key, value) = pair
            .split_once('=')
            .with_context(|| format!("{pair:?} is not in the form key=value"))?;
        labels.insert(key.to_owned(), value.into());
    }
    Ok(labels)
}

/// Returns the labels that select the object's pods: the labels of a pod, or the selector of a
/// workload or Service. Returns `None` if there are no such labels.
fn pod_selector_labels(object: &Value) -> Option<Map<String, Value>> {
    let selector = &object["spec"]["selector"];
    let labels = match object["kind"].as_str() {
        Some("Pod") => &object["metadata"]["labels"],
        _ => selector.get("matchLabels").unwrap_or(selector),
    };
    labels.as_object().filter(|labels| !labels.is_empty()).cloned()
}

/// Builds the Service's ports, with one entry for each combination of port number and protocol.
fn plan_ports(args: &ExposeArgs, object: &Value) -> Vec<Value> {
    let mut declared = declared_ports(object);
    if let Some(wanted) = args.port.map(u64::from) {
        declared.retain(|(number, _)| *number == wanted);
        declared.resize(1, (wanted, vec!["TCP"]));
    }
    let mut ports = Vec::new();
    for (position, (number, declared_protocols)) in (1..).zip(&declared) {
        let protocols = match args.protocol.as_deref() {
            Some(given) => vec![given],
            None => declared_protocols.clone(),
        };
        // The target port is a number or a name. By default it is the same as the Service's port.
        let target = match args.target_port.as_ref().filter(|port| !port.is_empty()) {
            Some(target) => target.parse::<u16>().map_or_else(|_| json!(target), Value::from),
            None => json!(number),
        };
        for protocol in &protocols {
            let mut port = json!({"port": number, "protocol": protocol, "targetPort": target});
            if protocols.len() > 1 {
                port.put(&["name"], format!("port-{position}-{}", protocol.to_lowercase()));
            } else if declared.len() > 1 {
                port.put(&["name"], format!("port-{position}"));
            }
            ports.push(port);
        }
    }
    ports
}

/// Returns the port numbers that the object's containers declare, or the port numbers of a Service.
/// Each number comes with its protocols.
fn declared_ports(object: &Value) -> Vec<(u64, Vec<&str>)> {
    let spec = object["spec"]["template"].get("spec").unwrap_or(&object["spec"]);
    let owners = items(&spec["containers"]).iter().chain([spec]);
    let mut declared: Vec<(u64, Vec<&str>)> = Vec::new();
    for port in owners.flat_map(|owner| items(&owner["ports"])) {
        let number = port["containerPort"].as_u64().or(port["port"].as_u64()).unwrap_or(0);
        let protocol = port["protocol"].as_str().unwrap_or("TCP");
        match declared.iter_mut().find(|(known, _)| *known == number) {
            Some((_, protocols)) if protocols.contains(&protocol) => {}
            Some((_, protocols)) => protocols.push(protocol),
            None => declared.push((number, vec![protocol])),
        }
    }
    declared
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::skiffctl::args::Cli;
    use crate::skiffctl::verbs::Command;

    fn plan_service_with_flags(flags: &str, object: Value) -> anyhow::Result<Value> {
        let line = format!("skiffctl expose deploy web {flags}");
        let Command::Expose(args) = Cli::parse_from(line.split_whitespace()).command else {
            panic!("not expose")
        };
        plan_service(&args, &object, "web")
    }

    #[test]
    fn services_select_the_pods_of_the_object() {
        let web = json!({"kind": "Deployment", "metadata": {"labels": {"a": "b"}}, "spec": {
            "selector": {"matchLabels": {"app": "web"}},
            "template": {"spec": {"containers": [{"ports": [{"containerPort": 80}]}]}}}});
        let service = plan_service_with_flags("", web.clone()).unwrap();
        assert_eq!(
            service["spec"],
            json!({"selector": {"app": "web"}, "ports": [{"port": 80, "protocol": "TCP", "targetPort": 80}]})
        );
        assert_eq!(service["metadata"], json!({"name": "web", "labels": {"a": "b"}}));
        let service = plan_service_with_flags(
            "--port 8080 --target-port http --name front --type NodePort",
            web,
        )
        .unwrap();
        assert_eq!(
            service["spec"]["ports"],
            json!([{"port": 8080, "protocol": "TCP", "targetPort": "http"}])
        );
        assert_eq!(
            (&service["spec"]["type"], &service["metadata"]["name"]),
            (&json!("NodePort"), &json!("front"))
        );
    }

    #[test]
    fn objects_without_ports_or_pods_are_refused() {
        assert!(
            plan_service_with_flags("", json!({"spec": {"selector": {"matchLabels": {"a": "b"}}}}))
                .unwrap_err()
                .to_string()
                .contains("port")
        );
        assert!(
            plan_service_with_flags("--port 1", json!({"spec": {}}))
                .unwrap_err()
                .to_string()
                .contains("--selector")
        );
    }
}
