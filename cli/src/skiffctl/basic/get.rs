//! The `get` command prints objects, either as a table that the server builds or in a format such
//! as YAML.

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
use crate::skiffctl::shared::discover::{Kind, percent_encode};
use crate::skiffctl::shared::errors::{Failures, is_not_found};
use crate::skiffctl::shared::output::{self, AsList, Format, cell_text, table_cell};
use crate::skiffctl::shared::select::SelectArgs;
use crate::skiffctl::shared::target::{self, Target};

/// The `Accept` header that requests a table. A server that does not support tables may send plain
/// objects instead.
const ACCEPT_TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json";

/// The arguments of `skiffctl get`.
#[derive(Debug, Args)]
pub(crate) struct GetArgs {
    /// The objects to show, as TYPE [NAME…], TYPE/NAME… or TYPE,TYPE
    targets: Vec<String>,
    #[command(flatten)]
    select: SelectArgs,
    /// Output format: wide, yaml, json, name, jsonpath=…, go-template=…, custom-columns=…
    #[arg(short, long)]
    output: Option<String>,
    /// Template for -o go-template or -o jsonpath
    #[arg(long, hide_short_help = true)]
    template: Option<String>,
    /// Show changes as they happen
    #[arg(short, long)]
    watch: bool,
    /// Show only changes, without listing the existing objects first
    #[arg(long)]
    watch_only: bool,
    /// With --watch: show the type of each change, such as ADDED or DELETED
    #[arg(long, hide_short_help = true)]
    output_watch_events: bool,
    /// Leave out the table's header
    #[arg(long)]
    no_headers: bool,
    /// Prefix each object's name with its type
    #[arg(long)]
    show_kind: bool,
    /// Show all labels in an extra column
    #[arg(long)]
    show_labels: bool,
    /// With -o json or yaml: include metadata.managedFields
    #[arg(long)]
    show_managed_fields: bool,
    /// Show each of these labels in a separate column
    #[arg(short = 'L', long, value_delimiter = ',')]
    label_columns: Vec<String>,
    /// Sort by the field at this JSONPath
    #[arg(long)]
    sort_by: Option<String>,
    /// Succeed even if an object does not exist
    #[arg(long)]
    ignore_not_found: bool,
    /// Show a subresource, such as status or scale
    #[arg(long)]
    subresource: Option<String>,
    /// Request this URL path and print the server's response unchanged
    #[arg(long, value_name = "PATH")]
    raw: Option<String>,
    /// This flag is ignored, because a list is always read in one request
    #[arg(long, hide = true)]
    chunk_size: Option<i64>,
}

pub(crate) async fn run(session: &Session, args: GetArgs) -> anyhow::Result<()> {
    check_flag_combinations(&args)?;
    if let Some(path) = &args.raw {
        return print_raw_response(session, path).await;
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
    let targets = args.select.select_all_if_no_name_given().targets(session, &args.targets).await?;
    if args.watch || args.watch_only {
        return watch_and_print(session, &args, &format, &targets).await;
    }
    match format {
        Format::Table { wide } => print_tables(session, &args, wide, &targets).await,
        format => print_objects(session, &args, &format, &targets).await,
    }
}

/// Requests `path` and prints the response unchanged. The response to a watch, or to a request that
/// follows a log, is printed as it arrives.
async fn print_raw_response(session: &Session, path: &str) -> anyhow::Result<()> {
    if !path.starts_with('/') {
        bail!("--raw {path:?} is not a path that begins with /");
    }
    let mut stdout = tokio::io::stdout();
    if path.split(['?', '&', '=']).any(|word| word == "watch" || word == "follow") {
        let stream = session.get_stream(path, "*/*").await?;
        futures::io::copy_buf(stream, &mut futures::io::AllowStdIo::new(std::io::stdout())).await?;
        return Ok(());
    }
    let response = session.send_raw_request(Request::get(path).body(Vec::new())?).await?;
    stdout.write_all(&response).await?;
    Ok(stdout.flush().await?)
}

/// Rejects combinations of flags in which a flag would have no effect.
fn check_flag_combinations(args: &GetArgs) -> anyhow::Result<()> {
    let watches = args.watch || args.watch_only;
    let selects =
        !args.targets.is_empty() || args.select.has_selector_or_all() || args.select.has_files();
    let formats = args.output.is_some() || args.template.is_some() || args.sort_by.is_some();
    if args.raw.is_some() && (watches || selects || formats || args.subresource.is_some()) {
        bail!(
            "--raw prints the response unchanged, so it cannot be combined with names, \
             selectors or output options; put selectors and options into its path"
        );
    }
    if args.output_watch_events && !watches {
        bail!("--output-watch-events needs --watch or --watch-only");
    }
    if watches && selects_separate_subresource(args) {
        bail!("--watch shows only whole objects; use it without --subresource");
    }
    if watches && args.sort_by.is_some() {
        warn("--watch prints changes as they happen, regardless of --sort-by");
    }
    Ok(())
}

/// Returns whether `--subresource` selects something other than the object itself. The `status`
/// subresource does not count, because it returns the whole object.
fn selects_separate_subresource(args: &GetArgs) -> bool {
    args.subresource.as_ref().is_some_and(|name| name != "status")
}

/// Returns the URL path of a target. The path of a list includes the selectors.
fn target_path(args: &GetArgs, target: &Target) -> anyhow::Result<String> {
    let Some(name) = &target.name else {
        if selects_separate_subresource(args) {
            bail!(
                "this --subresource exists only for single objects, not for a list; name the {}",
                target.kind.plural
            );
        }
        return Ok(args.select.list_path(&target.kind, &target.namespace));
    };
    let path = target.kind.object_path(&target.namespace, name);
    Ok(match &args.subresource {
        Some(subresource) => format!("{path}/{}", percent_encode(subresource)),
        None => path,
    })
}

async fn print_objects(
    session: &Session,
    args: &GetArgs,
    format: &Format,
    targets: &[Target],
) -> anyhow::Result<()> {
    let mut objects = Vec::new();
    let mut failures = Failures::default();
    for target in targets {
        match session.get(&target_path(args, target)?).await {
            Ok(object) if target.name.is_some() => objects.push((target.kind.clone(), object)),
            Ok(list) => {
                let api_version = target.kind.api_version();
                objects.extend(target::into_list_items(list).into_iter().map(|mut item| {
                    // The server leaves out `apiVersion` and `kind` in the items of a list, so add
                    // these fields.
                    item.put(&["apiVersion"], api_version.clone());
                    item.put(&["kind"], target.kind.kind.clone());
                    (target.kind.clone(), item)
                }));
            }
            Err(error) if args.ignore_not_found && is_not_found(&error) => {}
            Err(error) => failures.add(error),
        }
    }
    if let Some(path) = &args.sort_by {
        sort_by_json_path(&mut objects, path, |(_, object)| object)?;
    }
    let is_single_object = targets.len() == 1 && targets[0].name.is_some();
    // An empty list is printed, but a missing object is not.
    let prints_nothing = objects.is_empty() && (is_single_object || args.ignore_not_found);
    if !prints_nothing {
        let as_list = if is_single_object { AsList::UnlessSingle } else { AsList::Always };
        format.print(objects, as_list)?;
    }
    failures.into_result()
}

/// Sorts rows by the field at the JSONPath `path`. Objects that do not have the field come first.
fn sort_by_json_path<T>(
    rows: &mut [T],
    path: &str,
    object: impl Fn(&T) -> &Value,
) -> anyhow::Result<()> {
    let template = Template::parse_path(path)?;
    if !rows.is_empty() && rows.iter().all(|row| template.first(object(row)).is_none()) {
        bail!("couldn't find any field with path {path:?} in the list of objects");
    }
    // Compare all values of the sort field in the same way: all as numbers, all as quantities such
    // as `1Gi`, or all as text. Choosing separately for each pair of values could give a circular
    // order, and sorting could then panic.
    let field =
        |row: &T| template.first(object(row)).filter(|value| !value.is_null()).map(cell_text);
    let number = |row: &T| template.first(object(row)).and_then(Value::as_f64);
    let quantity = |row: &T| field(row)?.parse::<Quantity>().ok();
    if rows.iter().all(|row| field(row).is_none() || number(row).is_some()) {
        let number = |row: &T| number(row).unwrap_or(f64::NEG_INFINITY);
        rows.sort_by(|left, right| number(left).total_cmp(&number(right)));
    } else if rows.iter().all(|row| field(row).is_none() || quantity(row).is_some()) {
        rows.sort_by_cached_key(quantity);
    } else {
        rows.sort_by(|left, right| match (field(left), field(right)) {
            (Some(left), Some(right)) => compare_naturally(&left, &right),
            (left, right) => left.cmp(&right),
        });
    }
    Ok(())
}

/// Compares two strings in natural order, in which digits are compared as numbers. For example,
/// `web-2` comes before `web-10`.
fn compare_naturally(mut left: &str, mut right: &str) -> Ordering {
    let leading_digits =
        |text: &str| text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    loop {
        let left_digits = leading_digits(left);
        let right_digits = leading_digits(right);
        if left_digits > 0 && right_digits > 0 {
            // Without leading zeros, a longer number is always the larger number.
            let left_number = left[..left_digits].trim_start_matches('0');
            let right_number = right[..right_digits].trim_start_matches('0');
            let by_length = left_number.len().cmp(&right_number.len());
            let order = by_length.then_with(|| left_number.cmp(right_number));
            if order.is_ne() {
                return order;
            }
            left = &left[left_digits..];
            right = &right[right_digits..];
            continue;
        }
        let mut left_chars = left.chars();
        let mut right_chars = right.chars();
        match (left_chars.next(), right_chars.next()) {
            (Some(left_char), Some(right_char)) if left_char == right_char => {}
            (left_char, right_char) => return left_char.cmp(&right_char),
        }
        left = left_chars.as_str();
        right = right_chars.as_str();
    }
}

async fn print_tables(
    session: &Session,
    args: &GetArgs,
    wide: bool,
    targets: &[Target],
) -> anyhow::Result<()> {
    // Objects of the same kind share one table. If there are several kinds, each name gets its kind
    // as a prefix.
    let mut groups: Vec<(Kind, Vec<Value>)> = Vec::new();
    let mut failures = Failures::default();
    for target in targets {
        let path = add_query_parameter_for_sorting(args, target_path(args, target)?);
        match session.get_with_accept(&path, ACCEPT_TABLE).await {
            Ok(table) => {
                let plural = target.kind.plural_with_group();
                match groups.iter_mut().find(|(kind, _)| kind.plural_with_group() == plural) {
                    Some((_, tables)) => tables.push(table),
                    None => groups.push((target.kind.clone(), vec![table])),
                }
            }
            Err(error) if args.ignore_not_found && is_not_found(&error) => {}
            Err(error) => failures.add(error),
        }
    }
    let with_kind = args.show_kind || groups.len() > 1;
    let mut printed_rows = 0;
    let listed_kinds = groups.len();
    for (kind, tables) in &groups {
        let mut rows: Vec<&Value> =
            tables.iter().filter_map(|table| table["rows"].as_array()).flatten().collect();
        if rows.is_empty() {
            continue;
        }
        if let Some(path) = &args.sort_by {
            sort_by_json_path(&mut rows, path, |row| &row["object"])?;
        }
        if printed_rows > 0 && !args.no_headers {
            println!();
        }
        printed_rows += rows.len();
        let layout = TableLayout::new(args, kind, &tables[0], wide, with_kind);
        let mut lines = if args.no_headers { Vec::new() } else { vec![layout.header()] };
        lines.extend(rows.iter().map(|row| layout.row(row)));
        print!("{}", output::align_columns(&lines));
    }
    if printed_rows == 0 && listed_kinds > 0 && !args.ignore_not_found {
        let has_namespaced_kind = targets.iter().any(|target| target.kind.namespaced);
        if has_namespaced_kind && !args.select.all_namespaces() {
            eprintln!("No resources found in {} namespace.", session.namespace);
        } else {
            eprintln!("No resources found");
        }
    }
    failures.into_result()
}

/// Adds `includeObject=Object` to the path if `--sort-by` is set, because sorting by a field needs
/// the whole objects in the table.
fn add_query_parameter_for_sorting(args: &GetArgs, path: String) -> String {
    match &args.sort_by {
        Some(_) => {
            format!("{path}{}includeObject=Object", if path.contains('?') { '&' } else { '?' })
        }
        None => path,
    }
}

/// The columns to print. They are a selection of the server's columns, plus extra columns for the
/// namespace and labels.
struct TableLayout<'a> {
    args: &'a GetArgs,
    kind: &'a Kind,
    /// The index and the header of each column from the server's table that is printed.
    server_columns: Vec<(usize, String)>,
    with_namespace: bool,
    with_kind: bool,
}

impl<'a> TableLayout<'a> {
    fn new(args: &'a GetArgs, kind: &'a Kind, table: &Value, wide: bool, with_kind: bool) -> Self {
        let definitions = items(&table["columnDefinitions"]);
        let server_columns = (definitions.iter().enumerate())
            .filter(|(_, column)| wide || column["priority"].as_i64().unwrap_or(0) == 0)
            .map(|(index, column)| (index, text(&column["name"]).to_uppercase()))
            .collect();
        Self {
            args,
            kind,
            server_columns,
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
            .chain(self.server_columns.iter().map(|(_, name)| name.clone()))
            .chain(labels)
            .chain(all_labels)
            .collect()
    }

    fn row(&self, row: &Value) -> Vec<String> {
        let meta = &row["object"]["metadata"];
        let mut cells = Vec::new();
        if self.with_namespace {
            cells.push(cell_text(&meta["namespace"]));
        }
        for (index, header) in &self.server_columns {
            let text = table_cell(&row["cells"][*index]);
            cells.push(if header == "NAME" && self.with_kind {
                format!("{}/{text}", self.kind.singular_with_group())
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
                labels.map(|(key, value)| format!("{key}={}", cell_text(value))).collect();
            cells.push(if labels.is_empty() { "<none>".into() } else { labels.join(",") });
        }
        cells
    }
}

/// Prints the objects of one kind, and then prints every change until the command is interrupted.
async fn watch_and_print(
    session: &Session,
    args: &GetArgs,
    format: &Format,
    targets: &[Target],
) -> anyhow::Result<()> {
    let [target] = targets else {
        bail!("you may only specify a single resource type, or a single name, with --watch")
    };
    let list_path = match &target.name {
        // A single object is watched as a collection with a field selector.
        Some(name) => {
            // Read the object first, so that the command fails if the object does not exist.
            session.get(&target.kind.object_path(&target.namespace, name)).await?;
            let path = target.kind.path(Some(&target.namespace));
            format!("{path}?fieldSelector={}", percent_encode(&format!("metadata.name={name}")))
        }
        None => target_path(args, target)?,
    };
    let accept =
        if matches!(format, Format::Table { .. }) { ACCEPT_TABLE } else { "application/json" };
    let list = session.get_with_accept(&list_path, accept).await?;
    let version = text(&list["metadata"]["resourceVersion"]).to_owned();
    let mut printer = WatchPrinter {
        args,
        kind: &target.kind,
        format,
        skips_header: args.no_headers,
        widths: Vec::new(),
        columns: json!({"columnDefinitions": list["columnDefinitions"]}),
    };
    if !args.watch_only {
        printer.print_event(list, "ADDED")?;
    }
    crate::skiffctl::additions::paused::print_notice_once_if_cluster_paused(session).await;
    let mut lines = session.watch(&list_path, &version, accept).await?.lines();
    while let Some(line) = lines.try_next().await? {
        let event: Value = serde_json::from_str(&line)?;
        match event["type"].as_str() {
            Some("ERROR") => bail!("the watch failed: {}", cell_text(&event["object"]["message"])),
            Some("BOOKMARK") => {}
            event_type => {
                printer.print_event(event["object"].clone(), event_type.unwrap_or_default())?
            }
        }
    }
    Ok(())
}

/// Prints the events of a watch. In a table, all events share one header.
struct WatchPrinter<'a> {
    args: &'a GetArgs,
    kind: &'a Kind,
    format: &'a Format,
    /// Whether the header is left out, because it was already printed or `--no-headers` is set.
    skips_header: bool,
    widths: Vec<usize>,
    /// The column definitions from the initial list. They are kept because the tables in watch
    /// events may leave them out.
    columns: Value,
}

impl WatchPrinter<'_> {
    /// Prints the initial list, or the object of one watch event. `event` is the event's type, such
    /// as `ADDED`.
    fn print_event(&mut self, value: Value, event: &str) -> anyhow::Result<()> {
        let Format::Table { wide } = *self.format else {
            let objects = if value["items"].is_array() {
                target::into_list_items(value)
            } else {
                vec![value]
            };
            for mut object in objects {
                object.put(&["apiVersion"], self.kind.api_version());
                object.put(&["kind"], self.kind.kind.clone());
                if self.args.output_watch_events {
                    object = json!({"type": event, "object": object});
                }
                self.format.print(vec![(self.kind.clone(), object)], AsList::UnlessSingle)?;
            }
            return Ok(());
        };
        let layout =
            TableLayout::new(self.args, self.kind, &self.columns, wide, self.args.show_kind);
        let mut lines = Vec::new();
        if !self.skips_header && value["rows"].get(0).is_some() {
            lines.push(layout.header());
            self.skips_header = true;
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
            sort_by_json_path(&mut rows, ".v", |row| row).unwrap();
            assert_eq!(rows, expected);
        }
    }
}
