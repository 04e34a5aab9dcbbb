//! The generators for `create service` and `create ingress`.

use anyhow::{Context, bail};
use clap::{Args, Subcommand};
use serde_json::{Value, json};
use skiff_api::untyped::Place as _;

use super::{GeneratorArgs, ObjectGenerator, generate_and_create, parse_unique_key_values};
use crate::skiffctl::shared::connect::Session;

#[derive(Debug, Args)]
pub(super) struct ServiceArgs {
    #[command(subcommand)]
    kind: ServiceKind,
}

#[derive(Debug, Subcommand)]
enum ServiceKind {
    /// Create a Service with an address inside the cluster
    #[command(name = "clusterip")]
    ClusterIp(GeneratorArgs<ClusterIpService>),
    /// Create a Service with an address inside the cluster and a port on every node
    #[command(name = "nodeport")]
    NodePort(GeneratorArgs<NodePortService>),
    /// Create a Service with an address inside the cluster and a load balancer address
    #[command(name = "loadbalancer")]
    LoadBalancer(GeneratorArgs<LoadBalancerService>),
    /// Create a Service that is a DNS alias for an external host
    #[command(name = "externalname")]
    ExternalName(GeneratorArgs<ExternalNameService>),
}

impl ServiceArgs {
    pub(super) async fn create_service_from_flags(&self, session: &Session) -> anyhow::Result<()> {
        match &self.kind {
            ServiceKind::ClusterIp(named) => generate_and_create(session, named).await,
            ServiceKind::NodePort(named) => generate_and_create(session, named).await,
            ServiceKind::LoadBalancer(named) => generate_and_create(session, named).await,
            ServiceKind::ExternalName(named) => generate_and_create(session, named).await,
        }
    }

    #[cfg(test)]
    pub(super) async fn build_service_from_flags(
        &self,
        session: &Session,
    ) -> anyhow::Result<Value> {
        match &self.kind {
            ServiceKind::ClusterIp(named) => {
                named.flags.generate_object(session, &named.name).await
            }
            ServiceKind::NodePort(named) => named.flags.generate_object(session, &named.name).await,
            ServiceKind::LoadBalancer(named) => {
                named.flags.generate_object(session, &named.name).await
            }
            ServiceKind::ExternalName(named) => {
                named.flags.generate_object(session, &named.name).await
            }
        }
    }
}

/// Builds a Service that selects the pods with the label `app=NAME`.
fn build_service(name: &str, service_type: &str, tcp_ports: &[String]) -> anyhow::Result<Value> {
    let labels = json!({"app": name});
    let ports = tcp_ports
        .iter()
        .map(|text| {
            let (port, target) = text.split_once(':').unwrap_or((text, text));
            let port: u16 = port.parse().with_context(|| format!(
                "{text:?} is not in the form PORT[:TARGET]"
            ))?;
            let target = match target.parse::<u16>() {
                Ok(number) => json!(number),
                Err(_) => json!(target),
            };
            Ok(json!({"name": text.replace(':', "-"), "port": port, "protocol": "TCP", "targetPort": target}))
        })
        .collect::<anyhow::Result<Vec<Value>>>()?;
    let mut service = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": name, "labels": labels},
        "spec": {"type": service_type, "selector": labels}
    });
    if !ports.is_empty() {
        service.put(&["spec", "ports"], ports);
    }
    Ok(service)
}

#[derive(Debug, Args)]
struct ClusterIpService {
    /// Port of the Service and of its pods, as PORT[:TARGET]
    #[arg(long, value_delimiter = ',')]
    tcp: Vec<String>,
    /// Fixed cluster IP, or None for a headless Service, which uses the pods' addresses
    #[arg(long = "clusterip", value_name = "IP")]
    cluster_ip: Option<String>,
}

impl ObjectGenerator for ClusterIpService {
    async fn generate_object(&self, _: &Session, name: &str) -> anyhow::Result<Value> {
        if self.tcp.is_empty() && self.cluster_ip.as_deref() != Some("None") {
            bail!("at least one tcp port specifier must be provided, as --tcp=PORT[:TARGET]");
        }
        let mut service = build_service(name, "ClusterIP", &self.tcp)?;
        if let Some(address) = &self.cluster_ip {
            service.put(&["spec", "clusterIP"], address.clone());
        }
        Ok(service)
    }
}

#[derive(Debug, Args)]
struct NodePortService {
    /// Port of the Service and of its pods, as PORT[:TARGET]
    #[arg(long, required = true, value_delimiter = ',')]
    tcp: Vec<String>,
    /// Node port for the first --tcp port [default: any free port]
    #[arg(long, value_name = "PORT")]
    node_port: Option<u16>,
}

impl ObjectGenerator for NodePortService {
    async fn generate_object(&self, _: &Session, name: &str) -> anyhow::Result<Value> {
        let mut service = build_service(name, "NodePort", &self.tcp)?;
        if let Some(port) = self.node_port
            && let Some(first) = service.pointer_mut("/spec/ports/0")
        {
            first.put(&["nodePort"], port);
        }
        Ok(service)
    }
}

#[derive(Debug, Args)]
struct LoadBalancerService {
    /// Port of the Service and of its pods, as PORT[:TARGET]
    #[arg(long, required = true, value_delimiter = ',')]
    tcp: Vec<String>,
}

impl ObjectGenerator for LoadBalancerService {
    async fn generate_object(&self, _: &Session, name: &str) -> anyhow::Result<Value> {
        build_service(name, "LoadBalancer", &self.tcp)
    }
}

#[derive(Debug, Args)]
struct ExternalNameService {
    /// Host name for which the Service is an alias
    #[arg(long, value_name = "HOST")]
    external_name: String,
    /// Port of the Service, as PORT[:TARGET]
    #[arg(long, value_delimiter = ',')]
    tcp: Vec<String>,
}

impl ObjectGenerator for ExternalNameService {
    async fn generate_object(&self, _: &Session, name: &str) -> anyhow::Result<Value> {
        let mut service = build_service(name, "ExternalName", &self.tcp)?;
        service.put(&["spec", "externalName"], self.external_name.clone());
        Ok(service)
    }
}

#[derive(Debug, Args)]
pub(super) struct Ingress {
    /// Routing rule, as HOST/PATH=SERVICE:PORT[,tls[=SECRET]]; a path that ends with * is a prefix
    #[arg(long)]
    rule: Vec<String>,
    /// Name of the IngressClass to use
    #[arg(long)]
    class: Option<String>,
    /// Backend for requests that match no rule, as SERVICE:PORT
    ///
    /// The Ingress sends a request to this Service if no --rule matches the request's host and
    /// path.
    #[arg(long, value_name = "BACKEND")]
    default_backend: Option<String>,
    /// Add an annotation, as KEY=VALUE; may be repeated
    #[arg(long)]
    annotation: Vec<String>,
}

impl ObjectGenerator for Ingress {
    async fn generate_object(&self, _: &Session, name: &str) -> anyhow::Result<Value> {
        if self.rule.is_empty() && self.default_backend.is_none() {
            bail!(
                "not enough information provided: every ingress has to either specify a \
                 default-backend (which catches all traffic) or a list of rules (which catch \
                 specific paths)"
            );
        }
        let mut rules: Vec<Value> = Vec::new();
        let mut certificates: Vec<Value> = Vec::new();
        for text in &self.rule {
            let invalid_rule_message = || {
                format!(
                    "rule {text} is invalid and should be in format \
                     host/path=svcname:svcport[,tls[=secret]]"
                )
            };
            let (rule, tls) = match text.split_once(',') {
                Some((rule, tls)) => (rule, Some(tls)),
                None => (text.as_str(), None),
            };
            let (host_and_path, target) =
                rule.split_once('=').with_context(invalid_rule_message)?;
            let (host, path) = host_and_path.split_once('/').with_context(invalid_rule_message)?;
            let (path, path_type) = match path.strip_suffix('*') {
                Some(path) => (path, "Prefix"),
                None => (path, "Exact"),
            };
            let path = json!({"path": format!("/{path}"), "pathType": path_type, "backend": parse_ingress_backend(target)?});
            // Paths of the same host share one rule.
            let has_same_host =
                |rule: &&mut Value| rule["host"].as_str().unwrap_or_default() == host;
            let existing_rule = rules.iter_mut().find(has_same_host);
            match existing_rule.and_then(|rule| rule.place(&["http", "paths"]).as_array_mut()) {
                Some(paths) => paths.push(path),
                None => {
                    let mut rule = json!({"http": {"paths": [path]}});
                    if !host.is_empty() {
                        rule.put(&["host"], host);
                    }
                    rules.push(rule);
                }
            }
            if let Some(tls) = tls {
                let mut entry = json!({});
                if !host.is_empty() {
                    entry.put(&["hosts"], json!([host]));
                }
                match tls.split_once('=') {
                    Some(("tls", secret)) => entry.put(&["secretName"], secret),
                    None if tls == "tls" => {}
                    _ => bail!(invalid_rule_message()),
                }
                if entry != json!({}) && !certificates.contains(&entry) {
                    certificates.push(entry);
                }
            }
        }
        let mut ingress = json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"name": name}, "spec": {}});
        if !self.annotation.is_empty() {
            ingress.put(&["metadata", "annotations"], parse_unique_key_values(&self.annotation)?);
        }
        let spec = ingress.place(&["spec"]);
        if let Some(class) = &self.class {
            spec.put(&["ingressClassName"], class.clone());
        }
        if let Some(target) = &self.default_backend {
            spec.put(&["defaultBackend"], parse_ingress_backend(target)?);
        }
        for (field, list) in [("rules", rules), ("tls", certificates)] {
            if !list.is_empty() {
                spec.put(&[field], list);
            }
        }
        Ok(ingress)
    }
}

fn parse_ingress_backend(text: &str) -> anyhow::Result<Value> {
    let (service, port) = text
        .split_once(':')
        .with_context(|| format!("{text:?} is not in the form SERVICE:PORT"))?;
    let port = match port.parse::<u16>() {
        Ok(number) => json!({"number": number}),
        Err(_) => json!({"name": port}),
    };
    Ok(json!({"service": {"name": service, "port": port}}))
}
