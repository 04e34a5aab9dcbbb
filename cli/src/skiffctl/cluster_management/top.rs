//! `top`: shows the use of CPU and memory, from the metrics API.

use std::cmp::Reverse;

use anyhow::bail;
use clap::{Args, Subcommand};
use serde_json::Value;
use skiff_api::quantity::Quantity;
use skiff_api::untyped::items;

use crate::skiffctl::additions::routes;
use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::discover::encode;
use crate::skiffctl::shared::errors::is_not_found;
use crate::skiffctl::shared::select::{self, Selector};
use crate::skiffctl::shared::{output, target};

/// Root of the metrics API.
const METRICS: &str = "/apis/metrics.k8s.io/v1beta1";

/// `top`.
#[derive(Debug, Args)]
pub(crate) struct TopArgs {
    #[command(subcommand)]
    resource: Resource,
}

#[derive(Debug, Subcommand)]
enum Resource {
    /// Show the CPU and memory use of nodes
    #[command(visible_aliases = ["nodes", "no"])]
    Node(TopFlags),
    /// Show the CPU and memory use of pods
    #[command(visible_aliases = ["pods", "po"])]
    Pod(TopFlags),
    /// Show requests, errors and latencies of Ingresses and routes
    #[command(visible_alias = "routes")]
    Route(routes::TopRoutesArgs),
}

#[derive(Debug, Args)]
struct TopFlags {
    /// Show only the one with this name
    name: Option<String>,
    /// Show only those with these labels
    #[arg(short = 'l', long, default_value = "", hide_default_value = true)]
    selector: Selector,
    /// Show only those with these fields, such as spec.nodeName=node-1
    #[arg(long, default_value = "", hide_default_value = true)]
    field_selector: Selector,
    /// Pods: in all namespaces
    #[arg(short = 'A', long)]
    all_namespaces: bool,
    /// Pods: a row for each container
    #[arg(long)]
    containers: bool,
    /// Pods: add a row with the sum
    #[arg(long)]
    sum: bool,
    /// Column to sort by
    #[arg(long, value_parser = ["cpu", "memory"])]
    sort_by: Option<String>,
    /// Leave out the table's header
    #[arg(long)]
    no_headers: bool,
    /// Nodes: compare with the capacity, not with what pods can use
    #[arg(long)]
    show_capacity: bool,
    /// Ignored; the server has one version of the API
    #[arg(long, hide = true)]
    use_protocol_buffers: bool,
}

/// CPU and memory in use.
#[derive(Clone, Copy)]
struct Usage {
    cpu: Quantity,
    memory: Quantity,
}

impl Usage {
    const ZERO: Self = Self { cpu: Quantity::ZERO, memory: Quantity::ZERO };

    fn of(usage: &Value) -> Self {
        let quantity = |value: &Value| {
            value.as_str().and_then(|text| text.parse().ok()).unwrap_or(Quantity::ZERO)
        };
        Self { cpu: quantity(&usage["cpu"]), memory: quantity(&usage["memory"]) }
    }

    fn plus(self, other: Self) -> Self {
        Self { cpu: self.cpu + other.cpu, memory: self.memory + other.memory }
    }

    /// Millicores and mebibytes, as `kubectl` prints them.
    fn cells(self) -> [String; 2] {
        [format!("{}m", self.cpu.millis()), format!("{}Mi", self.memory.bytes() / (1 << 20))]
    }
}

pub(crate) async fn run(session: &Session, args: TopArgs) -> anyhow::Result<()> {
    match args.resource {
        Resource::Node(flags) => nodes(session, &flags).await,
        Resource::Pod(flags) => pods(session, &flags).await,
        Resource::Route(args) => routes::top(session, &args).await,
    }
}

/// Reads metrics of one object, or of all that are selected.
async fn metrics(
    session: &Session,
    collection: &str,
    flags: &TopFlags,
) -> anyhow::Result<Vec<Value>> {
    let query = select::query(&flags.selector, &flags.field_selector);
    let path = match &flags.name {
        Some(_) if !query.is_empty() => bail!("a name cannot go together with a selector"),
        Some(name) => format!("{collection}/{}", encode(name)),
        None => format!("{collection}{query}"),
    };
    match session.get(&path).await {
        Ok(one) if flags.name.is_some() => Ok(vec![one]),
        Ok(list) => Ok(target::items(list)),
        Err(error) if is_not_found(&error) && session.get(METRICS).await.is_err() => {
            bail!("Metrics API not available")
        }
        Err(error) => Err(error),
    }
}

fn sort<T>(rows: &mut [T], flags: &TopFlags, usage: impl Fn(&T) -> Usage) {
    match flags.sort_by.as_deref() {
        Some("cpu") => rows.sort_by_key(|row| Reverse(usage(row).cpu)),
        Some(_) => rows.sort_by_key(|row| Reverse(usage(row).memory)),
        None => {}
    }
}

async fn nodes(session: &Session, flags: &TopFlags) -> anyhow::Result<()> {
    if flags.containers || flags.sum {
        bail!("--containers and --sum are for `top pod`");
    }
    let mut metrics = metrics(session, &format!("{METRICS}/nodes"), flags).await?;
    if metrics.is_empty() {
        bail!("metrics not available yet");
    }
    let nodes = target::items(session.get("/api/v1/nodes").await?);
    sort(&mut metrics, flags, |metric| Usage::of(&metric["usage"]));
    let mut rows = Vec::new();
    if !flags.no_headers {
        rows.push(
            ["NAME", "CPU(cores)", "CPU(%)", "MEMORY(bytes)", "MEMORY(%)"]
                .map(str::to_owned)
                .to_vec(),
        );
    }
    for metric in &metrics {
        let name = &metric["metadata"]["name"];
        let node = nodes.iter().find(|node| node["metadata"]["name"] == *name);
        let field = if flags.show_capacity { "capacity" } else { "allocatable" };
        let whole = Usage::of(node.map_or(&Value::Null, |node| &node["status"][field]));
        let usage = Usage::of(&metric["usage"]);
        let percent = |part: Quantity, whole: Quantity| {
            if whole.is_zero() {
                "<unknown>".into()
            } else {
                format!("{}%", (part.as_f64() / whole.as_f64() * 100.0).trunc())
            }
        };
        let [cpu, memory] = usage.cells();
        let name = name.as_str().unwrap_or_default().to_owned();
        rows.push(vec![
            name,
            cpu,
            percent(usage.cpu, whole.cpu),
            memory,
            percent(usage.memory, whole.memory),
        ]);
    }
    print!("{}", output::columns(&rows));
    Ok(())
}

async fn pods(session: &Session, flags: &TopFlags) -> anyhow::Result<()> {
    if flags.all_namespaces && flags.name.is_some() {
        bail!("a resource cannot be retrieved by name across all namespaces");
    }
    let collection = if flags.all_namespaces {
        format!("{METRICS}/pods")
    } else {
        format!("{METRICS}/namespaces/{}/pods", encode(&session.namespace))
    };
    let mut metrics = metrics(session, &collection, flags).await?;
    if metrics.is_empty() {
        eprintln!("No resources found in {} namespace.", session.namespace);
        return Ok(());
    }
    let usage = |pod: &Value| {
        items(&pod["containers"])
            .iter()
            .map(|container| Usage::of(&container["usage"]))
            .fold(Usage::ZERO, Usage::plus)
    };
    sort(&mut metrics, flags, usage);
    let row = |pod: &Value, container: Option<&Value>, usage: Usage| {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let mut row = Vec::new();
        if flags.all_namespaces {
            row.push(text(&pod["metadata"]["namespace"]));
        }
        row.push(text(&pod["metadata"]["name"]));
        row.extend(container.map(|container| text(&container["name"])));
        row.extend(usage.cells());
        row
    };
    let mut rows = Vec::new();
    if !flags.no_headers {
        let namespace = flags.all_namespaces.then_some("NAMESPACE");
        let names = if flags.containers { &["POD", "NAME"][..] } else { &["NAME"][..] };
        let names = namespace.into_iter().chain(names.iter().copied());
        rows.push(names.chain(["CPU(cores)", "MEMORY(bytes)"]).map(str::to_owned).collect());
    }
    for pod in &metrics {
        if flags.containers {
            for container in items(&pod["containers"]) {
                rows.push(row(pod, Some(container), Usage::of(&container["usage"])));
            }
        } else {
            rows.push(row(pod, None, usage(pod)));
        }
    }
    if flags.sum {
        let sum = metrics.iter().map(usage).fold(Usage::ZERO, Usage::plus);
        let blank = usize::from(flags.all_namespaces) + usize::from(flags.containers) + 1;
        let mut last = vec![String::new(); blank];
        rows.push({
            let mut rule = last.clone();
            rule.extend(["________".to_owned(), "________".to_owned()]);
            rule
        });
        last.extend(sum.cells());
        rows.push(last);
    }
    print!("{}", output::columns(&rows));
    Ok(())
}
