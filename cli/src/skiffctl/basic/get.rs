//! `get`: prints objects, as the server's table or completely.

use std::cmp::Ordering;

use anyhow::bail;
use clap::Args;
use futures::{AsyncBufReadExt, TryStreamExt};
use http::Request;
use serde_json::{Value, json};
use skiff_api::jsonpath::Template;
use skiff_api::quantity::Quantity;
use skiff_api::untyped::{Place as _, items, text};
use tokio::io::AsyncWriteExt;

use crate::skiffctl::shared::connect::{Session, warn};
use crate::skiffctl::shared::discover::{Kind, encode};
use crate::skiffctl::shared::errors::{Failures, is_not_found};
use crate::skiffctl::shared::output::{self, Format, cell, table_cell};
use crate::skiffctl::shared::select::SelectArgs;
use crate::skiffctl::shared::target::{self, Target};

/// Accepts a table, or plain objects from servers without tables.
const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json";

/// `get`.
#[derive(Debug, Args)]
pub(crate) struct GetArgs {
    /// TYPE [NAME…], TYPE/NAME…, or TYPE,TYPE
    targets: Vec<String>,
    #[command(flatten)]
    select: SelectArgs,
    /// Format: wide, yaml, json, name, jsonpath=…, go-template=…, custom-columns=…
    #[arg(short, long)]
    output: Option<String>,
    /// Template for -o go-template or -o jsonpath
    #[arg(long, hide_short_help = true)]
    template: Option<String>,
    /// Show changes as they happen
    #[arg(short, long)]
    watch: bool,
    /// Show only changes, without the first list
    #[arg(long)]
    watch_only: bool,
    /// With --watch: show each change with its type
    #[arg(long, hide_short_help = true)]
    output_watch_events: bool,
    /// Leave out the table's header
    #[arg(long)]
    no_headers: bool,
    /// Start each name with its type
    #[arg(long)]
    show_kind: bool,
    /// Show all labels in a last column
    #[arg(long)]
    show_labels: bool,
    /// With -o json or yaml: show the managers of fields
    #[arg(long)]
    show_managed_fields: bool,
    /// Show these labels in columns of their own
    #[arg(short = 'L', long, value_delimiter = ',')]
    label_columns: Vec<String>,
    /// Sort by a field, as a JSONPath
    #[arg(long)]
    sort_by: Option<String>,
    /// Succeed even if an object does not exist
    #[arg(long)]
    ignore_not_found: bool,
    /// Show a subresource, such as status or scale
    #[arg(long)]
    subresource: Option<String>,
    /// Print the server's answer to this path unchanged
    #[arg(long, value_name = "PATH")]
    raw: Option<String>,
    /// Ignored; lists are read in one piece
    #[arg(long, hide = true)]
    chunk_size: Option<i64>,
}

pub(crate) async fn run(session: &Session, args: GetArgs) -> anyhow::Result<()> {
    check(&args)?;
    if let Some(path) = &args.raw {
        return raw(session, path).await;
    }
    let mut output = args.output.clone().unwrap_or_default();
    if let Some(template) = &args.template {
        let format = if output.is_empty() { "go-template" } else { &output };
        output = format!("{format}={template}");
    }
    let mut format = Format::parse(&output)?.with_managed_fields(args.show_managed_fields);
    if args.no_headers {
        format = format.without_headers();
    }
    let places = args.select.all_by_default().targets(session, &args.targets).await?;
    if args.watch || args.watch_only {
        return watch(session, &args, &format, &places).await;
    }
    match format {
        Format::Table { wide } => tables(session, &args, wide, &places).await,
        format => objects(session, &args, &format, &places).await,
    }
}

/// Prints a response as it arrives.
async fn raw(session: &Session, path: &str) -> anyhow::Result<()> {
    if !path.starts_with('/') {
        bail!("--raw {path:?} is not a path that begins with /");
    }
    let mut stdout = tokio::io::stdout();
    if path.split(['?', '&', '=']).any(|word| word == "watch" || word == "follow") {
        let stream = session.stream(path, "*/*").await?;
        futures::io::copy_buf(stream, &mut futures::io::AllowStdIo::new(std::io::stdout())).await?;
        return Ok(());
    }
    let answer = session.raw(Request::get(path).body(Vec::new())?).await?;
    stdout.write_all(&answer).await?;
    Ok(stdout.flush().await?)
}

/// Refuses flags that would have no effect.
fn check(args: &GetArgs) -> anyhow::Result<()> {
    let watches = args.watch || args.watch_only;
    let selects = !args.targets.is_empty() || args.select.selects() || args.select.has_files();
    let formats = args.output.is_some() || args.template.is_some() || args.sort_by.is_some();
    if args.raw.is_some() && (watches || selects || formats || args.subresource.is_some()) {
        bail!("--raw prints the answer unchanged; put selectors and options into its path");
    }
    if args.output_watch_events && !watches {
        bail!("--output-watch-events needs --watch or --watch-only");
    }
    if watches && has_own_object(args) {
        bail!("--watch shows whole objects; use it without --subresource");
    }
    if watches && args.sort_by.is_some() {
        warn("--watch prints changes as they happen, regardless of --sort-by");
    }
    Ok(())
}

/// Whether the subresource differs from the object, which that of the status does not.
fn has_own_object(args: &GetArgs) -> bool {
    args.subresource.as_ref().is_some_and(|name| name != "status")
}

/// Path of a target, with the selectors.
fn path(args: &GetArgs, place: &Target) -> anyhow::Result<String> {
    let Some(name) = &place.name else {
        if has_own_object(args) {
            bail!("a list has no such --subresource; name the {}", place.kind.plural);
        }
        return Ok(args.select.list_path(&place.kind, &place.namespace));
    };
    let path = place.kind.object_path(&place.namespace, name);
    Ok(match &args.subresource {
        Some(subresource) => format!("{path}/{}", encode(subresource)),
        None => path,
    })
}

async fn objects(
    session: &Session,
    args: &GetArgs,
    format: &Format,
    places: &[Target],
) -> anyhow::Result<()> {
    let mut found = Vec::new();
    let mut failures = Failures::default();
    for place in places {
        match session.get(&path(args, place)?).await {
            Ok(object) if place.name.is_some() => found.push((place.kind.clone(), object)),
            Ok(list) => {
                let api_version = place.kind.api_version();
                found.extend(target::items(list).into_iter().map(|mut item| {
                    // Items of a typed list have no `apiVersion` and `kind`.
                    item.put(&["apiVersion"], api_version.clone());
                    item.put(&["kind"], place.kind.kind.clone());
                    (place.kind.clone(), item)
                }));
            }
            Err(error) if args.ignore_not_found && is_not_found(&error) => {}
            Err(error) => failures.add(error),
        }
    }
    if let Some(path) = &args.sort_by {
        sort(&mut found, path, |(_, object)| object)?;
    }
    let alone = places.len() == 1 && places[0].name.is_some();
    if !(found.is_empty() && (alone || args.ignore_not_found)) {
        format.print(found, alone)?;
    }
    failures.result()
}

/// Sorts by a path. Objects without the field come first.
fn sort<T>(rows: &mut [T], path: &str, object: impl Fn(&T) -> &Value) -> anyhow::Result<()> {
    let template = Template::parse_path(path)?;
    if !rows.is_empty() && rows.iter().all(|row| template.first(object(row)).is_none()) {
        bail!("couldn't find any field with path {path:?} in the list of objects");
    }
    // One comparison serves the whole column. Chosen for each pair, it would be no total
    // order, on which sorting panics: `1k` < `1x` < `2` < `1k`.
    let field = |row: &T| template.first(object(row)).filter(|value| !value.is_null()).map(cell);
    let number = |row: &T| template.first(object(row)).and_then(Value::as_f64);
    let quantity = |row: &T| field(row)?.parse::<Quantity>().ok();
    if rows.iter().all(|row| field(row).is_none() || number(row).is_some()) {
        let number = |row: &T| number(row).unwrap_or(f64::NEG_INFINITY);
        rows.sort_by(|one, other| number(one).total_cmp(&number(other)));
    } else if rows.iter().all(|row| field(row).is_none() || quantity(row).is_some()) {
        rows.sort_by_cached_key(quantity);
    } else {
        rows.sort_by(|one, other| match (field(one), field(other)) {
            (Some(one), Some(other)) => natural(&one, &other),
            (one, other) => one.cmp(&other),
        });
    }
    Ok(())
}

/// Compares text with the numbers in it: `web-2` comes before `web-10`.
fn natural(one: &str, other: &str) -> Ordering {
    let mut one = one;
    let mut other = other;
    loop {
        let digits = |text: &str| text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
        let here = digits(one);
        let there = digits(other);
        if here > 0 && there > 0 {
            let number = |text: &str| text.trim_start_matches('0').to_owned();
            let first = number(&one[..here]);
            let second = number(&other[..there]);
            let order = first.len().cmp(&second.len()).then_with(|| first.cmp(&second));
            if order.is_ne() {
                return order;
            }
            (one, other) = (&one[here..], &other[there..]);
            continue;
        }
        let mut left = one.chars();
        let mut right = other.chars();
        match (left.next(), right.next()) {
            (Some(first), Some(second)) if first == second => {}
            (first, second) => return first.cmp(&second),
        }
        (one, other) = (left.as_str(), right.as_str());
    }
}

async fn tables(
    session: &Session,
    args: &GetArgs,
    wide: bool,
    places: &[Target],
) -> anyhow::Result<()> {
    // Objects of one kind share a table. With several kinds the names have the
    // kind as a prefix.
    let mut groups: Vec<(Kind, Vec<Value>)> = Vec::new();
    let mut failures = Failures::default();
    for place in places {
        match session.get_as(&with_objects(args, path(args, place)?), TABLE).await {
            Ok(table) => match groups
                .iter_mut()
                .find(|(kind, _)| kind.full_plural() == place.kind.full_plural())
            {
                Some((_, tables)) => tables.push(table),
                None => groups.push((place.kind.clone(), vec![table])),
            },
            Err(error) if args.ignore_not_found && is_not_found(&error) => {}
            Err(error) => failures.add(error),
        }
    }
    let with_kind = args.show_kind || groups.len() > 1;
    let mut shown = 0;
    let listed = groups.len();
    for (kind, tables) in &groups {
        let mut rows: Vec<&Value> =
            tables.iter().filter_map(|table| table["rows"].as_array()).flatten().collect();
        if rows.is_empty() {
            continue;
        }
        if let Some(path) = &args.sort_by {
            sort(&mut rows, path, |row| &row["object"])?;
        }
        if shown > 0 && !args.no_headers {
            println!();
        }
        shown += rows.len();
        let layout = Layout::of(args, kind, &tables[0], wide, with_kind);
        let mut lines = if args.no_headers { Vec::new() } else { vec![layout.header()] };
        lines.extend(rows.iter().map(|row| layout.row(row)));
        print!("{}", output::columns(&lines));
    }
    if shown == 0 && listed > 0 && !args.ignore_not_found {
        let scoped = places.iter().any(|place| place.kind.namespaced);
        if scoped && !args.select.all_namespaces() {
            eprintln!("No resources found in {} namespace.", session.namespace);
        } else {
            eprintln!("No resources found");
        }
    }
    failures.result()
}

/// Asks for whole objects in the table if they are sorted by a field.
fn with_objects(args: &GetArgs, path: String) -> String {
    match &args.sort_by {
        Some(_) => {
            format!("{path}{}includeObject=Object", if path.contains('?') { '&' } else { '?' })
        }
        None => path,
    }
}

/// Columns to print: some of the server's, and additional ones.
struct Layout<'a> {
    args: &'a GetArgs,
    kind: &'a Kind,
    places: Vec<(usize, String)>,
    with_namespace: bool,
    with_kind: bool,
}

impl<'a> Layout<'a> {
    fn of(args: &'a GetArgs, kind: &'a Kind, table: &Value, wide: bool, with_kind: bool) -> Self {
        let definitions = items(&table["columnDefinitions"]);
        let places = (definitions.iter().enumerate())
            .filter(|(_, column)| wide || column["priority"].as_i64().unwrap_or(0) == 0)
            .map(|(place, column)| (place, text(&column["name"]).to_uppercase()))
            .collect();
        Self {
            args,
            kind,
            places,
            with_namespace: args.select.all_namespaces() && kind.namespaced,
            with_kind,
        }
    }

    fn header(&self) -> Vec<String> {
        let namespace = self.with_namespace.then(|| "NAMESPACE".to_owned());
        let labels = self
            .args
            .label_columns
            .iter()
            .map(|label| label.rsplit('/').next().unwrap_or(label).to_uppercase());
        let all_labels = self.args.show_labels.then(|| "LABELS".to_owned());
        namespace
            .into_iter()
            .chain(self.places.iter().map(|(_, name)| name.clone()))
            .chain(labels)
            .chain(all_labels)
            .collect()
    }

    fn row(&self, row: &Value) -> Vec<String> {
        let meta = &row["object"]["metadata"];
        let mut cells = Vec::new();
        if self.with_namespace {
            cells.push(cell(&meta["namespace"]));
        }
        for (place, header) in &self.places {
            let text = table_cell(&row["cells"][*place]);
            cells.push(if header == "NAME" && self.with_kind {
                format!("{}/{text}", self.kind.full_singular())
            } else {
                text
            });
        }
        cells.extend(
            self.args
                .label_columns
                .iter()
                .map(|label| meta["labels"][label].as_str().unwrap_or_default().to_owned()),
        );
        if self.args.show_labels {
            let labels = meta["labels"].as_object().into_iter().flatten();
            let labels: Vec<String> =
                labels.map(|(key, value)| format!("{key}={}", cell(value))).collect();
            cells.push(if labels.is_empty() { "<none>".into() } else { labels.join(",") });
        }
        cells
    }
}

/// Prints the objects of one kind, then every change until interrupted.
async fn watch(
    session: &Session,
    args: &GetArgs,
    format: &Format,
    places: &[Target],
) -> anyhow::Result<()> {
    let [place] = places else {
        bail!("you may only specify a single resource type, or a single name, with --watch")
    };
    let list_path = match &place.name {
        // A single object is watched as a collection with a field selector.
        Some(name) => {
            // Reports a missing object.
            session.get(&place.kind.object_path(&place.namespace, name)).await?;
            let path = place.kind.path(Some(&place.namespace));
            format!("{path}?fieldSelector={}", encode(&format!("metadata.name={name}")))
        }
        None => path(args, place)?,
    };
    let accept = if matches!(format, Format::Table { .. }) { TABLE } else { "application/json" };
    let list = session.get_as(&list_path, accept).await?;
    let version = text(&list["metadata"]["resourceVersion"]).to_owned();
    let mut printer = Printer {
        args,
        kind: &place.kind,
        format,
        headed: args.no_headers,
        widths: Vec::new(),
        columns: json!({"columnDefinitions": list["columnDefinitions"]}),
    };
    if !args.watch_only {
        printer.show(list, "ADDED")?;
    }
    crate::skiffctl::additions::paused::remind(session).await;
    let mut lines = session.watch(&list_path, &version, accept).await?.lines();
    while let Some(line) = lines.try_next().await? {
        let event: Value = serde_json::from_str(&line)?;
        match event["type"].as_str() {
            Some("ERROR") => bail!("the watch failed: {}", cell(&event["object"]["message"])),
            Some("BOOKMARK") => {}
            kind => printer.show(event["object"].clone(), kind.unwrap_or_default())?,
        }
    }
    Ok(())
}

/// Prints the events of a watch below one header.
struct Printer<'a> {
    args: &'a GetArgs,
    kind: &'a Kind,
    format: &'a Format,
    headed: bool,
    widths: Vec<usize>,
    /// The columns of the list; the tables of a watch need not repeat them.
    columns: Value,
}

impl Printer<'_> {
    /// Prints a list, or the object of an event.
    fn show(&mut self, value: Value, event: &str) -> anyhow::Result<()> {
        let Format::Table { wide } = *self.format else {
            let objects =
                if value["items"].is_array() { target::items(value) } else { vec![value] };
            for mut object in objects {
                object.put(&["apiVersion"], self.kind.api_version());
                object.put(&["kind"], self.kind.kind.clone());
                if self.args.output_watch_events {
                    object = json!({"type": event, "object": object});
                }
                self.format.print(vec![(self.kind.clone(), object)], true)?;
            }
            return Ok(());
        };
        let layout = Layout::of(self.args, self.kind, &self.columns, wide, self.args.show_kind);
        let mut lines = Vec::new();
        if !self.headed && value["rows"].get(0).is_some() {
            lines.push(layout.header());
            self.headed = true;
        }
        let rows = items(&value["rows"]);
        lines.extend(rows.iter().map(|row| layout.row(row)));
        for line in &lines {
            self.widths.resize(self.widths.len().max(line.len()), 0);
            for (width, cell) in self.widths.iter_mut().zip(line) {
                *width = (*width).max(cell.chars().count());
            }
        }
        let headers = lines.len() - rows.len();
        for (index, line) in lines.iter().enumerate() {
            if self.args.output_watch_events {
                print!("{:<11}", if index < headers { "EVENT" } else { event });
            }

            let padded: Vec<String> = line
                .iter()
                .zip(&self.widths)
                .map(|(cell, width)| format!("{cell:<width$}"))
                .collect();
            println!("{}", padded.join("   ").trim_end());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_sorted_by_their_meaning() {
        let sorted = [
            vec![json!(null), json!("web-2"), json!("web-10"), json!("web-10a")],
            vec![json!("100m"), json!("1"), json!("1Ki"), json!("1M")],
            vec![json!(null), json!(-3), json!(2.5), json!(10)],
            (1..40)
                .flat_map(|n| [json!(n), json!(format!("{n}k")), json!(format!("{n}x"))])
                .collect(),
            vec![json!("2026-01-01T00:00:00Z"), json!("2026-01-02T00:00:00Z")],
        ];
        for expected in sorted {
            let expected = Vec::from_iter(expected.iter().map(|value| json!({"v": value})));
            let mut rows = Vec::from_iter(expected.iter().rev().cloned());
            sort(&mut rows, ".v", |row| row).unwrap();
            assert_eq!(rows, expected);
        }
    }
}
