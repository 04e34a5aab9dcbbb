//! Implements `mesh tap`, which prints the mesh's traffic as it happens.
//!
//! An HTTP request is printed when it ends. Any other connection is printed when it begins.

use std::time::Duration;

use anyhow::Context;
use clap::Args;
use futures::{AsyncBufReadExt, StreamExt};
use skiff_diagnosis::mesh::tap::{Event, Line};
use skiff_diagnosis::mesh::{Name, Side};

use super::stat::{
    VERSION_MISMATCH, format_latency, qualify_with_namespace, replace_type_alias_with_kind,
};
use crate::skiffctl::shared::connect::{Session, warn};
use crate::skiffctl::shared::discover::percent_encode;
use crate::skiffctl::shared::errors::is_not_found;

/// The delay before `mesh tap` reconnects to the API server's stream of traffic events. The server
/// closes the stream regularly, so that it can check the user's permission again.
const RECONNECT_DELAY: Duration = Duration::from_millis(100);

#[derive(Debug, Args)]
pub(super) struct WatchMeshTrafficArgs {
    /// NAME or TYPE/NAME of a workload or pod [default: the whole namespace]
    target: Option<String>,
    /// Look in all namespaces
    #[arg(short = 'A', long)]
    all_namespaces: bool,
    /// Show only the calls from this workload or pod
    #[arg(long)]
    from: Option<String>,
    /// Show only the calls to this workload or pod
    #[arg(long)]
    to: Option<String>,
    /// Show only the requests with this HTTP method
    #[arg(long)]
    method: Option<String>,
    /// Show only the requests whose path begins with this prefix
    #[arg(long)]
    path: Option<String>,
    /// Show only the calls that failed or were refused
    #[arg(long)]
    errors: bool,
    /// Stop after this many events
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    /// Output format; wide adds headers, and json prints one object per line
    #[arg(short, long, value_parser = ["wide", "json"])]
    output: Option<String>,
}

pub(super) async fn run(session: &Session, args: WatchMeshTrafficArgs) -> anyhow::Result<()> {
    let selected_namespace = if args.all_namespaces { "" } else { &session.namespace };
    let mut path = format!(
        "/skiff/mesh/tap?namespace={}&errors={}",
        percent_encode(selected_namespace),
        args.errors
    );
    for (key, value) in [("target", &args.target), ("from", &args.from), ("to", &args.to)] {
        path += &format!(
            "&{key}={}",
            percent_encode(&replace_type_alias_with_kind(session, value.as_deref()).await?)
        );
    }
    for (key, value) in [("method", &args.method), ("path", &args.path)] {
        path += &format!("&{key}={}", percent_encode(value.as_deref().unwrap_or_default()));
    }
    // Warn if the workload or pod that the user wants to watch does not exist. This is not an
    // error, because the object may be created later, or may be a route in another namespace.
    if let Some((type_name, name)) = args.target.as_ref().and_then(|target| target.split_once('/'))
        && !args.all_namespaces
        && let Err(error) = session
            .get(&session.kinds().await?.find(type_name)?.object_path(selected_namespace, name))
            .await
        && is_not_found(&error)
    {
        warn(&format!("namespace {selected_namespace} has no {type_name}/{name}"));
    }
    let mut printed = 0;
    loop {
        let mut lines =
            std::pin::pin!(session.get_stream(&path, "application/json").await?.lines());
        while let Some(Ok(line)) = lines.next().await {
            match serde_json::from_slice(line.as_bytes()).context(VERSION_MISMATCH)? {
                Line::Warning(text) => warn(&text),
                Line::Event(event) => {
                    print_event(&event, selected_namespace, args.output.as_deref())?;
                    printed += 1;
                }
            }
            if args.count == Some(printed) {
                return Ok(());
            }
        }
        tokio::time::sleep(RECONNECT_DELAY).await;
    }
}

fn print_event(
    event: &Event,
    selected_namespace: &str,
    output: Option<&str>,
) -> anyhow::Result<()> {
    if output == Some("json") {
        println!("{}", serde_json::to_string(event)?);
        return Ok(());
    }
    let mut lines = vec![format_event(event, selected_namespace)];
    if let Some(http) = &event.http
        && output.is_some()
    {
        lines.extend(http.request_headers.iter().map(|header| format!("  > {header}")));
        lines.extend(http.response_headers.iter().map(|header| format!("  < {header}")));
    }
    lines.iter().for_each(|line| println!("{}", line.replace(char::is_control, "?")));
    Ok(())
}

fn format_event(event: &Event, selected_namespace: &str) -> String {
    let labels = &event.labels;
    let peer_name = |pod: &str, workload: &Name, address: &str| match (pod, workload.kind.as_str())
    {
        ("", "") => address.to_owned(),
        ("", _) => {
            qualify_with_namespace(&workload.to_string(), &workload.namespace, selected_namespace)
        }
        _ => qualify_with_namespace(pod, &workload.namespace, selected_namespace),
    };
    let (address, port) = event.destination_address.rsplit_once(':').unwrap_or_default();
    let what = match &event.http {
        Some(http) => {
            let grpc = http.grpc_status.map(|status| format!(" grpc={status}")).unwrap_or_default();
            let time = format_latency(http.latency_millis);
            let bytes = http.response_bytes;
            format!(
                "{} {}{} {}{grpc} {time} {bytes}B",
                http.method, http.host, http.path, http.status
            )
        }
        None if event.error => "TCP refused".to_owned(),
        None => "TCP".to_owned(),
    };
    format!(
        "{} {:3} {} -> {}:{port} {} {what}{}",
        event.time.to_zoned(jiff::tz::TimeZone::system()).strftime("%H:%M:%S%.3f"),
        if labels.reporter == Side::Source { "out" } else { "in" },
        peer_name(&event.source_pod, &labels.source, &event.source_address),
        peer_name(&event.destination_pod, &labels.destination, address),
        labels.security.as_str(),
        event.reason.as_ref().map(|reason| format!(" ({reason})")).unwrap_or_default(),
    )
}
