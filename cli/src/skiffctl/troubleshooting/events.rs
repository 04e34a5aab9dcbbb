//! `events`: prints Events, oldest first.

use anyhow::{Context, bail};
use clap::Args;
use futures::{AsyncBufReadExt, TryStreamExt};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Event;
use kube::core::Status;
use serde::Deserialize;
use serde_json::Value;
use skiff_api::meta;
use skiff_api::untyped::Place as _;

use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::discover::percent_encode;
use crate::skiffctl::shared::duration::format_age;
use crate::skiffctl::shared::output::{self, AsList, Format};
use crate::skiffctl::shared::target;
use crate::skiffctl::shared::typed::{decode_or_warn, text};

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

/// One line in the response to a watch.
#[derive(Deserialize)]
struct Change {
    /// The type of the change, such as `ADDED`.
    #[serde(rename = "type")]
    change_type: String,
    /// The changed Event, or a `Status` if the type is `ERROR`.
    object: Value,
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
    let is_wanted = |event: &Event| {
        let kind = text(&event.type_);
        args.types.is_empty() || args.types.iter().any(|wanted| wanted.eq_ignore_ascii_case(kind))
    };
    let decode_if_wanted = |object: &Value| decode_or_warn::<Event>(object).filter(is_wanted);
    let list = session.get(&path).await?;
    let version = meta::resource_version(&list).to_owned();
    // Each Event keeps its JSON, because `--output` must show the fields as the server sent them.
    let mut events: Vec<(Event, Value)> = target::into_list_items(list)
        .into_iter()
        .filter_map(|object| Some((decode_if_wanted(&object)?, object)))
        .collect();
    events.sort_by_key(|(event, _)| last_seen(event));
    let (events, mut objects): (Vec<Event>, Vec<Value>) = events.into_iter().unzip();
    let format = args.output.as_deref().map(Format::parse).transpose()?;
    if let Some(format) = &format {
        for object in &mut objects {
            object.put(&["apiVersion"], "v1");
            object.put(&["kind"], "Event");
        }
        let objects = objects.into_iter().map(|object| (kind.clone(), object)).collect();
        format.print(objects, AsList::Always)?;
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
        let Change { change_type, object } = serde_json::from_str(&line)?;
        match change_type.as_str() {
            "ADDED" | "MODIFIED" => {}
            "ERROR" => {
                let status: Status = serde_json::from_value(object)?;
                bail!("the watch for new events failed: {}", status.message);
            }
            _ => continue,
        }
        let Some(event) = decode_if_wanted(&object) else { continue };
        match &format {
            Some(format) => format.print(vec![(kind.clone(), object)], AsList::UnlessSingle)?,
            None => print!("{}", output::align_columns(&[event_row(&args, &event)])),
        }
    }
    Ok(())
}

fn print_table(args: &EventsArgs, events: &[Event]) {
    let mut rows = Vec::new();
    if !args.no_headers {
        let names = ["NAMESPACE", "LAST SEEN", "TYPE", "REASON", "OBJECT", "MESSAGE"];
        rows.push(names.map(str::to_owned)[usize::from(!args.all_namespaces)..].to_vec());
    }
    rows.extend(events.iter().map(|event| event_row(args, event)));
    print!("{}", output::align_columns(&rows));
}

fn event_row(args: &EventsArgs, event: &Event) -> Vec<String> {
    let mut row = Vec::new();
    if args.all_namespaces {
        row.push(text(&event.metadata.namespace).to_owned());
    }
    let about = &event.involved_object;
    row.extend([
        format_event_age(event),
        text(&event.type_).to_owned(),
        text(&event.reason).to_owned(),
        format!("{}/{}", text(&about.kind), text(&about.name)),
        text(&event.message).trim().replace('\n', " "),
    ]);
    row
}

/// Formats the time since an Event last occurred. If the Event was repeated, adds how often and
/// over which period, as in `2m (x5 over 10m)`.
fn format_event_age(event: &Event) -> String {
    let count = event.series.as_ref().and_then(|series| series.count).or(event.count).unwrap_or(1);
    let last = format_age(last_seen(event));
    if count <= 1 {
        return last;
    }
    let first_timestamp = event.first_timestamp.as_ref().map(|time| time.0);
    let event_time = event.event_time.as_ref().map(|time| time.0);
    format!("{last} (x{count} over {})", format_age(first_timestamp.or(event_time)))
}

/// Returns the time at which an Event last occurred.
pub(super) fn last_seen(event: &Event) -> Option<Timestamp> {
    let last_observed = event.series.as_ref().and_then(|series| series.last_observed_time.as_ref());
    let times = [
        last_observed.map(|time| time.0),
        event.last_timestamp.as_ref().map(|time| time.0),
        event.event_time.as_ref().map(|time| time.0),
        event.first_timestamp.as_ref().map(|time| time.0),
    ];
    times.into_iter().flatten().next()
}
