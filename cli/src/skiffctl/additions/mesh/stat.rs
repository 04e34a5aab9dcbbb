//! Implements `mesh stat` and `mesh edges`, which print tables of the mesh's traffic.
//!
//! The API server collects the figures from the nodes and adds them up.

use std::collections::BTreeSet;

use anyhow::Context;
use clap::Args;
use skiff_diagnosis::mesh::summary::{Row, Summary};
use skiff_diagnosis::mesh::{Name, Security};

use crate::skiffctl::shared::connect::{Session, warn};
use crate::skiffctl::shared::discover::percent_encode;
use crate::skiffctl::shared::duration;
use crate::skiffctl::shared::output::{align_columns, escape_controls, print_yaml};

pub(super) const VERSION_MISMATCH: &str = "cannot parse the server's response; update skiffctl";

#[derive(Debug, Args)]
pub(super) struct StatArgs {
    /// Show a row for each route or Service and its backends, as the clients see them
    #[arg(long)]
    routes: bool,
    #[command(flatten)]
    table: TableArgs,
}

#[derive(Debug, Args)]
pub(super) struct TableArgs {
    /// Show only the rows that match this TYPE, NAME or TYPE/NAME
    target: Option<String>,
    /// Look in all namespaces
    #[arg(short = 'A', long)]
    all_namespaces: bool,
    /// Period over which rates and latencies are measured, from 10s to 1m
    #[arg(long, default_value = "30s")]
    window: String,
    /// Output format; wide adds identities and TCP totals
    #[arg(short, long, value_parser = ["wide", "json", "yaml"])]
    output: Option<String>,
    /// Leave out the table's header
    #[arg(long)]
    no_headers: bool,
}

pub(super) async fn print_traffic_stats(session: &Session, args: StatArgs) -> anyhow::Result<()> {
    let summary = fetch_traffic_summary(session, &args.table).await?;
    let mut by_route = args.routes;
    if let Some(type_name) = args.table.target.as_ref().and_then(|target| target.split('/').next())
        && let Ok(kind) = session.kinds().await?.find(type_name)
    {
        by_route |= kind.kind.ends_with("Route") || kind.kind.ends_with("Service");
    }
    if by_route {
        print_traffic_table(session, &args.table, "ROUTE DESTINATION", summary.routes).await
    } else {
        print_traffic_table(session, &args.table, "WORKLOAD", summary.workloads).await
    }
}

pub(super) async fn print_traffic_between_workloads(
    session: &Session,
    args: TableArgs,
) -> anyhow::Result<()> {
    print_traffic_table(
        session,
        &args,
        "SOURCE DESTINATION",
        fetch_traffic_summary(session, &args).await?.edges,
    )
    .await
}

/// Replaces the type in a target by its kind, so that `deploy/web` becomes `Deployment/web`. A name
/// without a type is returned unchanged.
pub(super) async fn replace_type_alias_with_kind(
    session: &Session,
    target: Option<&str>,
) -> anyhow::Result<String> {
    let target = target.unwrap_or_default();
    let Some((type_name, name)) = target.split_once('/') else { return Ok(target.to_owned()) };
    Ok(format!("{}/{name}", session.kinds().await?.find(type_name)?.kind))
}

/// Appends `.namespace` to a name, unless the namespace is empty or is the namespace that the user
/// selected.
pub(super) fn qualify_with_namespace(
    name: &str,
    namespace: &str,
    selected_namespace: &str,
) -> String {
    if ["", selected_namespace].contains(&namespace) {
        name.into()
    } else {
        format!("{name}.{namespace}")
    }
}

pub(super) fn format_latency(millis: f64) -> String {
    match millis {
        ..10.0 => format!("{millis:.1}ms"),
        10.0..1000.0 => format!("{millis:.0}ms"),
        _ => format!("{:.1}s", millis / 1e3),
    }
}

async fn fetch_traffic_summary(session: &Session, args: &TableArgs) -> anyhow::Result<Summary> {
    let namespace = percent_encode(if args.all_namespaces { "" } else { &session.namespace });
    let window = duration::parse(&args.window)?.as_secs();
    let path = format!("/skiff/mesh/stats?namespace={namespace}&window={window}");
    let answer = session.send_raw_request(http::Request::get(path).body(Vec::new())?).await?;
    let summary: Summary = serde_json::from_slice(&answer).context(VERSION_MISMATCH)?;
    summary.warnings.iter().for_each(|warning| warn(warning));
    Ok(summary)
}

async fn print_traffic_table(
    session: &Session,
    args: &TableArgs,
    name_columns: &str,
    mut rows: Vec<Row>,
) -> anyhow::Result<()> {
    if let Some(target) = &args.target {
        let pattern = replace_type_alias_with_kind(session, Some(target)).await?;
        let kind = session.kinds().await?.find(target).ok();
        let is_of_kind = |name: &Name| kind.as_ref().is_some_and(|kind| kind.kind == name.kind);
        rows.retain(|row| {
            source_and_destination(row).any(|name| name.matches(&pattern) || is_of_kind(name))
        });
    }
    let selected_namespace = if args.all_namespaces { "" } else { &session.namespace };
    match args.output.as_deref() {
        Some("json") => println!("{:#}", serde_json::to_value(&rows)?),
        Some("yaml") => print_yaml(&serde_json::to_value(&rows)?)?,
        _ if rows.is_empty() => {
            let of_target =
                args.target.as_ref().map(|target| format!(" of {target}")).unwrap_or_default();
            let place = if selected_namespace.is_empty() { "any" } else { selected_namespace };
            eprintln!("No traffic{of_target} found in {place} namespace.");
            eprintln!(
                "Only the traffic of mesh members is measured; see: skiffctl mesh enable --help"
            );
        }
        wide => {
            let wide_columns = wide.map_or("", |_| " TCP-TOTAL TCP-BYTES CLIENT-ID SERVER-ID");
            let head = format!(
                "{name_columns} SECURITY SUCCESS RPS P50 P95 P99 REFUSED REQUESTS TCP{wide_columns}"
            );
            let head = Vec::from_iter(head.split(' ').map(str::to_owned));
            let lines =
                rows.iter().map(|row| table_cells(row, selected_namespace)[..head.len()].to_vec());
            let lines = [head.clone()].into_iter().chain(lines).skip(args.no_headers.into());
            print!("{}", align_columns(&Vec::from_iter(lines)));
        }
    }
    Ok(())
}

fn source_and_destination(row: &Row) -> impl Iterator<Item = &Name> {
    row.source.iter().chain([&row.destination])
}

fn table_cells(row: &Row, selected_namespace: &str) -> Vec<String> {
    let totals = &row.totals;
    let ids = |ids: &BTreeSet<String>| ids.iter().cloned().reduce(|all, id| all + "," + &id);
    let figures = [
        (row.security != Security::Unsent).then(|| row.security.as_str().to_owned()),
        // Limit the rate to 99.9% if any request failed, so that a single failure is not rounded up
        // to 100%.
        row.success_rate.map(|rate| {
            let rate = if rate < 1.0 { rate.min(0.999) } else { rate };
            format!("{:.1}%", rate * 1e2)
        }),
        row.success_rate.map(|_| format!("{:.1}", row.requests_per_second)),
        row.p50_millis.map(format_latency),
        row.p95_millis.map(format_latency),
        row.p99_millis.map(format_latency),
        Some(row.refusals.to_string()),
        Some(totals.requests.to_string()),
        Some(totals.open_connections.to_string()),
        Some(totals.connections.to_string()),
        Some(totals.received_bytes.saturating_add(totals.sent_bytes).to_string()),
        ids(&row.source_identities),
        ids(&row.destination_identities),
    ];
    let names = source_and_destination(row).map(|name| {
        Some(qualify_with_namespace(&name.to_string(), &name.namespace, selected_namespace))
    });
    names
        .chain(figures)
        .map(|cell| escape_controls(cell.as_deref().unwrap_or("-")).into())
        .collect()
}
