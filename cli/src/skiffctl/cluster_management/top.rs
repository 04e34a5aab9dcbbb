//! The `top` command shows the CPU and memory usage of nodes and pods. The numbers come from the
//! metrics API.

use std::cmp::Reverse;

use anyhow::bail;
use clap::{Args, Subcommand};
use serde_json::Value;
use skiff_api::quantity::Quantity;
use skiff_api::untyped::items;

use crate::skiffctl::additions::routes;
use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::discover::percent_encode;
use crate::skiffctl::shared::errors::is_not_found;
use crate::skiffctl::shared::select::{self, Selector};
use crate::skiffctl::shared::{output, target};

/// The root path of the metrics API.
const METRICS_API_PATH: &str = "/apis/metrics.k8s.io/v1beta1";

/// The arguments of `skiffctl top`.
#[derive(Debug, Args)]
pub(crate) struct TopArgs {
    #[command(subcommand)]
    resource: TopSubcommand,
}

#[derive(Debug, Subcommand)]
enum TopSubcommand {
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
    /// Show only the node or pod with this name
    name: Option<String>,
    /// Show only objects that have these labels
    #[arg(short = 'l', long, default_value = "", hide_default_value = true)]
    selector: Selector,
    /// Show only objects with these field values, such as spec.nodeName=node-1
    #[arg(long, default_value = "", hide_default_value = true)]
    field_selector: Selector,
    /// Show pods in all namespaces
    #[arg(short = 'A', long)]
    all_namespaces: bool,
    /// Show a row for each container of a pod
    #[arg(long)]
    containers: bool,
    /// Add a row with the total usage of the pods
    #[arg(long)]
    sum: bool,
    /// Column to sort by
    #[arg(long, value_parser = ["cpu", "memory"])]
    sort_by: Option<String>,
    /// Leave out the table's header
    #[arg(long)]
    no_headers: bool,
    /// Show percentages of each node's total capacity instead of its allocatable resources
    #[arg(long)]
    show_capacity: bool,
    /// This flag is ignored, because the server has only one version of the metrics API
    #[arg(long, hide = true)]
    use_protocol_buffers: bool,
}

/// An amount of CPU and memory, such as the usage of a pod or the capacity of a node.
#[derive(Clone, Copy)]
struct ResourceUsage {
    cpu: Quantity,
    memory: Quantity,
}

impl ResourceUsage {
    const ZERO: Self = Self { cpu: Quantity::ZERO, memory: Quantity::ZERO };

    fn from_json(usage: &Value) -> Self {
        let quantity = |value: &Value| {
            value.as_str().and_then(|text| text.parse().ok()).unwrap_or(Quantity::ZERO)
        };
        Self { cpu: quantity(&usage["cpu"]), memory: quantity(&usage["memory"]) }
    }

    fn plus(self, other: Self) -> Self {
        Self { cpu: self.cpu + other.cpu, memory: self.memory + other.memory }
    }

    /// Formats the CPU in millicores and the memory in mebibytes, as `kubectl` prints them.
    fn to_table_cells(self) -> [String; 2] {
        [format!("{}m", self.cpu.millis()), format!("{}Mi", self.memory.bytes() / (1 << 20))]
    }
}

pub(crate) async fn run(session: &Session, args: TopArgs) -> anyhow::Result<()> {
    match args.resource {
        TopSubcommand::Node(flags) => print_node_usage(session, &flags).await,
        TopSubcommand::Pod(flags) => print_pod_usage(session, &flags).await,
        TopSubcommand::Route(args) => routes::print_top_routes(session, &args).await,
    }
}

/// Reads the metrics of the named object, or of all objects that match the selectors.
async fn read_metrics(
    session: &Session,
    collection: &str,
    flags: &TopFlags,
) -> anyhow::Result<Vec<Value>> {
    let query = select::selector_query(&flags.selector, &flags.field_selector);
    let path = match &flags.name {
        Some(_) if !query.is_empty() => bail!("a name cannot be combined with a selector"),
        Some(name) => format!("{collection}/{}", percent_encode(name)),
        None => format!("{collection}{query}"),
    };
    match session.get(&path).await {
        Ok(metric) if flags.name.is_some() => Ok(vec![metric]),
        Ok(list) => Ok(target::into_list_items(list)),
        Err(error) if is_not_found(&error) && session.get(METRICS_API_PATH).await.is_err() => {
            bail!("Metrics API not available")
        }
        Err(error) => Err(error),
    }
}

fn sort_by_usage<T>(rows: &mut [T], flags: &TopFlags, usage: impl Fn(&T) -> ResourceUsage) {
    match flags.sort_by.as_deref() {
        Some("cpu") => rows.sort_by_key(|row| Reverse(usage(row).cpu)),
        Some(_) => rows.sort_by_key(|row| Reverse(usage(row).memory)),
        None => {}
    }
}

async fn print_node_usage(session: &Session, flags: &TopFlags) -> anyhow::Result<()> {
    if flags.containers || flags.sum {
        bail!("--containers and --sum work only with `top pod`");
    }
    let mut metrics = read_metrics(session, &format!("{METRICS_API_PATH}/nodes"), flags).await?;
    if metrics.is_empty() {
        bail!("metrics not available yet");
    }
    let nodes = target::into_list_items(session.get("/api/v1/nodes").await?);
    sort_by_usage(&mut metrics, flags, |metric| ResourceUsage::from_json(&metric["usage"]));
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
        let available =
            ResourceUsage::from_json(node.map_or(&Value::Null, |node| &node["status"][field]));
        let usage = ResourceUsage::from_json(&metric["usage"]);
        let percent = |part: Quantity, whole: Quantity| {
            if whole.is_zero() {
                "<unknown>".into()
            } else {
                format!("{}%", (part.as_f64() / whole.as_f64() * 100.0).trunc())
            }
        };
        let [cpu, memory] = usage.to_table_cells();
        let name = name.as_str().unwrap_or_default().to_owned();
        rows.push(vec![
            name,
            cpu,
            percent(usage.cpu, available.cpu),
            memory,
            percent(usage.memory, available.memory),
        ]);
    }
    print!("{}", output::align_columns(&rows));
    Ok(())
}

async fn print_pod_usage(session: &Session, flags: &TopFlags) -> anyhow::Result<()> {
    if flags.all_namespaces && flags.name.is_some() {
        bail!("a resource cannot be retrieved by name across all namespaces");
    }
    let collection = if flags.all_namespaces {
        format!("{METRICS_API_PATH}/pods")
    } else {
        format!("{METRICS_API_PATH}/namespaces/{}/pods", percent_encode(&session.namespace))
    };
    let mut metrics = read_metrics(session, &collection, flags).await?;
    if metrics.is_empty() {
        eprintln!("No resources found in {} namespace.", session.namespace);
        return Ok(());
    }
    let usage = |pod: &Value| {
        items(&pod["containers"])
            .iter()
            .map(|container| ResourceUsage::from_json(&container["usage"]))
            .fold(ResourceUsage::ZERO, ResourceUsage::plus)
    };
    sort_by_usage(&mut metrics, flags, usage);
    let row = |pod: &Value, container: Option<&Value>, usage: ResourceUsage| {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let mut row = Vec::new();
        if flags.all_namespaces {
            row.push(text(&pod["metadata"]["namespace"]));
        }
        row.push(text(&pod["metadata"]["name"]));
        row.extend(container.map(|container| text(&container["name"])));
        row.extend(usage.to_table_cells());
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
                rows.push(row(pod, Some(container), ResourceUsage::from_json(&container["usage"])));
            }
        } else {
            rows.push(row(pod, None, usage(pod)));
        }
    }
    if flags.sum {
        let sum = metrics.iter().map(usage).fold(ResourceUsage::ZERO, ResourceUsage::plus);
        // Leave the name columns empty, and print a separator line above the sum.
        let name_columns = usize::from(flags.all_namespaces) + usize::from(flags.containers) + 1;
        let mut sum_row = vec![String::new(); name_columns];
        let mut separator_row = sum_row.clone();
        separator_row.extend(["________".to_owned(), "________".to_owned()]);
        rows.push(separator_row);
        sum_row.extend(sum.to_table_cells());
        rows.push(sum_row);
    }
    print!("{}", output::align_columns(&rows));
    Ok(())
}
