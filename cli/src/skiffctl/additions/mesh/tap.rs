//! `mesh tap`: prints requests as they end, and other connections as they begin.

use std::time::Duration;

use anyhow::Context;
use clap::Args;
use futures::{AsyncBufReadExt, StreamExt};
use skiff_observability::mesh::tap::{Event, Line};
use skiff_observability::mesh::{Name, Side};

use super::stat::{OTHER_VERSION, latency, pattern, qualified};
use crate::skiffctl::shared::connect::{Session, warn};
use crate::skiffctl::shared::discover::encode;
use crate::skiffctl::shared::errors::is_not_found;

/// The server ends a tap from time to time, to check the user's right again.
const RECONNECT: Duration = Duration::from_millis(100);

#[derive(Debug, Args)]
pub(super) struct TapArgs {
    /// NAME or TYPE/NAME of a workload or pod; by default all of the namespace
    target: Option<String>,
    /// Look in all namespaces
    #[arg(short = 'A', long)]
    all_namespaces: bool,
    /// Only calls from this workload or pod
    #[arg(long)]
    from: Option<String>,
    /// Only calls to this workload or pod
    #[arg(long)]
    to: Option<String>,
    /// Only requests with this method
    #[arg(long)]
    method: Option<String>,
    /// Only requests whose path begins with this
    #[arg(long)]
    path: Option<String>,
    /// Only failures and refusals
    #[arg(long)]
    errors: bool,
    /// Stop after this many events
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    /// Output format; wide adds headers, and json prints one object per line
    #[arg(short, long, value_parser = ["wide", "json"])]
    output: Option<String>,
}

pub(super) async fn run(session: &Session, args: TapArgs) -> anyhow::Result<()> {
    let asked = if args.all_namespaces { "" } else { &session.namespace };
    let mut path = format!("/skiff/mesh/tap?namespace={}&errors={}", encode(asked), args.errors);
    for (key, value) in [("target", &args.target), ("from", &args.from), ("to", &args.to)] {
        path += &format!("&{key}={}", encode(&pattern(session, value.as_deref()).await?));
    }
    for (key, value) in [("method", &args.method), ("path", &args.path)] {
        path += &format!("&{key}={}", encode(value.as_deref().unwrap_or_default()));
    }
    // Only a warning: the object may come later, and a route may be another namespace's.
    if let Some((word, name)) = args.target.as_ref().and_then(|target| target.split_once('/'))
        && !args.all_namespaces
        && let Err(error) =
            session.get(&session.kinds().await?.find(word)?.object_path(asked, name)).await
        && is_not_found(&error)
    {
        warn(&format!("namespace {asked} has no {word}/{name}"));
    }
    let mut printed = 0;
    loop {
        let mut lines = std::pin::pin!(session.stream(&path, "application/json").await?.lines());
        while let Some(Ok(line)) = lines.next().await {
            match serde_json::from_slice(line.as_bytes()).context(OTHER_VERSION)? {
                Line::Warning(text) => warn(&text),
                Line::Event(event) => {
                    print(&event, asked, args.output.as_deref())?;
                    printed += 1;
                }
            }
            if args.count == Some(printed) {
                return Ok(());
            }
        }
        tokio::time::sleep(RECONNECT).await;
    }
}

fn print(event: &Event, asked: &str, output: Option<&str>) -> anyhow::Result<()> {
    if output == Some("json") {
        println!("{}", serde_json::to_string(event)?);
        return Ok(());
    }
    let mut lines = vec![describe(event, asked)];
    if let (Some(http), Some(_)) = (&event.http, output) {
        lines.extend(http.request_headers.iter().map(|header| format!("  > {header}")));
        lines.extend(http.response_headers.iter().map(|header| format!("  < {header}")));
    }
    lines.iter().for_each(|line| println!("{}", line.replace(char::is_control, "?")));
    Ok(())
}

fn describe(event: &Event, asked: &str) -> String {
    let labels = &event.labels;
    let end = |pod: &str, workload: &Name, address: &str| match (pod, workload.kind.as_str()) {
        ("", "") => address.to_owned(),
        ("", _) => qualified(&workload.to_string(), &workload.namespace, asked),
        _ => qualified(pod, &workload.namespace, asked),
    };
    let (address, port) = event.destination_address.rsplit_once(':').unwrap_or_default();
    let stream = if event.error { "TCP refused" } else { "TCP" };
    let what = event.http.as_ref().map_or(stream.into(), |it| {
        let grpc = it.grpc_status.map(|status| format!(" grpc={status}")).unwrap_or_default();
        let time = latency(it.latency_millis);
        let bytes = it.response_bytes;
        format!("{} {}{} {}{grpc} {time} {bytes}B", it.method, it.host, it.path, it.status)
    });
    format!(
        "{} {:3} {} -> {}:{port} {} {what}{}",
        event.time.to_zoned(jiff::tz::TimeZone::system()).strftime("%H:%M:%S%.3f"),
        if labels.reporter == Side::Source { "out" } else { "in" },
        end(&event.source_pod, &labels.source, &event.source_address),
        end(&event.destination_pod, &labels.destination, address),
        labels.security.as_str(),
        event.reason.as_ref().map(|reason| format!(" ({reason})")).unwrap_or_default(),
    )
}
