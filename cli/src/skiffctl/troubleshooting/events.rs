//! `events`: prints Events, oldest first.

use anyhow::{Context, bail};
use clap::Args;
use futures::{AsyncBufReadExt, TryStreamExt};
use jiff::Timestamp;
use serde_json::Value;
use skiff_api::table::human_duration;
use skiff_api::untyped::{Place as _, text};

use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::discover::percent_encode;
use crate::skiffctl::shared::output::{self, Format, cell_text};
use crate::skiffctl::shared::target;

/// The arguments of `skiffctl events`.
#[derive(Debug, Args)]
pub(crate) struct EventsArgs {
    /// Show only the events about this object
    #[arg(long = "for", value_name = "TYPE/NAME")]
    about: Option<String>,
    /// Show only events of these types: Normal, Warning
    #[arg(long, value_delimiter = ',')]
    types: Vec<String>,
    /// Look in all namespaces
    #[arg(short = 'A', long)]
    all_namespaces: bool,
    /// Keep printing new events
    #[arg(short, long)]
    watch: bool,
    /// Leave out the table's header
    #[arg(long)]
    no_headers: bool,
    /// Output format, such as json or yaml
    #[arg(short, long)]
    output: Option<String>,
}

pub(crate) async fn run(session: &Session, args: EventsArgs) -> anyhow::Result<()> {
    let kind = session.kinds().await?.find("events.v1")?;
    let namespace = (!args.all_namespaces).then_some(session.namespace.as_str());
    let mut path = kind.path(namespace);
    if let Some(about) = &args.about {
        let (about_kind, name) =
            about.split_once('/').context("--for must be in TYPE/NAME format")?;
        let about_kind = session.kinds().await?.find(about_kind)?;
        let selector =
            format!("involvedObject.kind={},involvedObject.name={name}", about_kind.kind);
        path = format!("{path}?fieldSelector={}", percent_encode(&selector));
    }
    for wanted in &args.types {
        if !["normal", "warning"].contains(&wanted.to_lowercase().as_str()) {
            bail!("valid --types are Normal or Warning");
        }
    }
    let is_wanted = |event: &Value| {
        let kind = text(&event["type"]);
        args.types.is_empty() || args.types.iter().any(|wanted| wanted.eq_ignore_ascii_case(kind))
    };
    let list = session.get(&path).await?;
    let version = text(&list["metadata"]["resourceVersion"]).to_owned();
    let mut events = target::into_list_items(list);
    events.retain(&is_wanted);
    events.sort_by_key(last_seen);
    let format = args.output.as_deref().map(Format::parse).transpose()?;
    if let Some(format) = &format {
        for event in &mut events {
            event.put(&["apiVersion"], "v1");
            event.put(&["kind"], "Event");
        }
        let events = events.into_iter().map(|event| (kind.clone(), event)).collect();
        format.print(events, false)?;
    } else if events.is_empty() && !args.watch {
        match namespace {
            Some(namespace) => eprintln!("No events found in {namespace} namespace."),
            None => eprintln!("No events found."),
        }
    } else {
        print_table(&args, &events);
    }
    if !args.watch {
        return Ok(());
    }
    let mut lines = session.watch(&path, &version, "application/json").await?.lines();
    while let Some(line) = lines.try_next().await? {
        let change: Value = serde_json::from_str(&line)?;
        let event = &change["object"];
        match change["type"].as_str() {
            Some("ERROR") => bail!(
                "the watch for new events failed: {}",
                cell_text(&change["object"]["message"])
            ),
            Some("ADDED" | "MODIFIED") if is_wanted(event) => match &format {
                Some(format) => format.print(vec![(kind.clone(), event.clone())], true)?,
                None => {
                    print!("{}", output::align_columns(&[event_row(event, args.all_namespaces)]))
                }
            },
            _ => {}
        }
    }
    Ok(())
}

fn print_table(args: &EventsArgs, events: &[Value]) {
    let mut rows = Vec::new();
    if !args.no_headers {
        let names = ["NAMESPACE", "LAST SEEN", "TYPE", "REASON", "OBJECT", "MESSAGE"];
        rows.push(names.map(str::to_owned)[usize::from(!args.all_namespaces)..].to_vec());
    }
    rows.extend(events.iter().map(|event| event_row(event, args.all_namespaces)));
    print!("{}", output::align_columns(&rows));
}

fn event_row(event: &Value, with_namespace: bool) -> Vec<String> {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let about = &event["involvedObject"];
    let object = format!("{}/{}", text(&about["kind"]), text(&about["name"]));
    let mut row =
        if with_namespace { vec![text(&event["metadata"]["namespace"])] } else { Vec::new() };
    let message = text(&event["message"]).trim().replace('\n', " ");
    row.extend([
        format_event_age(event),
        text(&event["type"]),
        text(&event["reason"]),
        object,
        message,
    ]);
    row
}

/// Formats the time since an Event last occurred. If the Event was repeated, adds how often and
/// over which period, as in `2m (x5 over 10m)`.
fn format_event_age(event: &Value) -> String {
    let since = |time: Option<Timestamp>| {
        time.map_or("<unknown>".into(), |time| {
            human_duration(Timestamp::now().duration_since(time).as_secs())
        })
    };
    let count = event["series"]["count"].as_i64().or(event["count"].as_i64()).unwrap_or(1);
    let last = since(last_seen(event));
    if count > 1 {
        let first = [&event["firstTimestamp"], &event["eventTime"]];
        let first = first.into_iter().find_map(|time| time.as_str()?.parse().ok());
        return format!("{last} (x{count} over {})", since(first));
    }
    last
}

/// Returns the time at which an Event last occurred.
pub(crate) fn last_seen(event: &Value) -> Option<Timestamp> {
    let times = [
        &event["series"]["lastObservedTime"],
        &event["lastTimestamp"],
        &event["eventTime"],
        &event["firstTimestamp"],
    ];
    times.into_iter().find_map(|time| time.as_str()?.parse().ok())
}
