//! Output formats: tables, whole objects, and selected fields.

use std::borrow::Cow;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, bail};
use base64::Engine as _;
use serde_json::{Value, json};
use skiff_api::jsonpath::Template;
use skiff_api::meta;

use super::discover::Kind;
use super::go_template;

#[derive(Debug)]
pub(crate) enum Format {
    /// Table with the server's columns.
    Table {
        /// Whether columns of low priority are included.
        wide: bool,
    },
    /// Complete objects; `whole` includes managed fields.
    Json {
        whole: bool,
    },
    Yaml {
        whole: bool,
    },
    Name,
    JsonPath(Template),
    /// The values of a path as a JSON list.
    JsonPathAsJson(Template),
    Go(go_template::Template),
    Columns {
        /// Headers and paths.
        columns: Vec<(String, Template)>,
        headed: bool,
    },
}

impl Format {
    pub(crate) fn parse(output: &str) -> anyhow::Result<Self> {
        let (name, argument) = output.split_once('=').unwrap_or((output, ""));
        let file = || {
            let text = super::manifest::read(Path::new(argument));
            text.with_context(|| format!("cannot read the template {argument:?}"))
        };
        if argument.is_empty() && (name.contains("template") || name.contains("jsonpath")) {
            bail!("template format specified but no template given; write -o {name}=…");
        }
        Ok(match name.to_lowercase().as_str() {
            "" => Self::Table { wide: false },
            "wide" => Self::Table { wide: true },
            "json" => Self::Json { whole: false },
            "yaml" => Self::Yaml { whole: false },
            "name" => Self::Name,
            "jsonpath" => Self::JsonPath(Template::parse(argument)?),
            "jsonpath-file" => Self::JsonPath(Template::parse(&file()?)?),
            "jsonpath-as-json" => Self::JsonPathAsJson(Template::parse(argument)?),
            "go-template" | "template" => Self::Go(go_template::Template::parse(argument)?),
            "go-template-file" | "templatefile" => {
                Self::Go(go_template::Template::parse(&file()?)?)
            }
            "custom-columns" => Self::Columns { columns: custom_columns(argument)?, headed: true },
            "custom-columns-file" => {
                Self::Columns { columns: columns_file(&file()?)?, headed: true }
            }
            _ => bail!(
                "--output {output:?} is none of: json, yaml, name, wide, jsonpath=…, jsonpath-as-json=…, jsonpath-file=…, go-template=…, go-template-file=…, custom-columns=…, custom-columns-file=…"
            ),
        })
    }

    /// Includes managed fields if `shown`.
    pub(crate) fn with_managed_fields(self, shown: bool) -> Self {
        match self {
            Self::Json { .. } => Self::Json { whole: shown },
            Self::Yaml { .. } => Self::Yaml { whole: shown },
            other => other,
        }
    }

    /// Leaves out the header of custom columns.
    pub(crate) fn without_headers(self) -> Self {
        match self {
            Self::Columns { columns, .. } => Self::Columns { columns, headed: false },
            other => other,
        }
    }

    /// Prints objects: a single one (`alone`) as itself, otherwise a list.
    pub(crate) fn print(&self, mut objects: Vec<(Kind, Value)>, alone: bool) -> anyhow::Result<()> {
        // A command prints one header, and separates its documents.
        static PRINTED: AtomicBool = AtomicBool::new(false);
        let is_first = !PRINTED.swap(true, Ordering::Relaxed);
        if matches!(self, Self::Json { whole: false } | Self::Yaml { whole: false }) {
            objects.iter_mut().for_each(|(_, object)| hide_managed_fields(object));
        }
        match self {
            Self::Table { .. } => bail!("tables come from the server"),
            Self::Name => {
                for (kind, object) in &objects {
                    println!("{}", kind.named(meta::name(object)));
                }
            }
            Self::Columns { columns: paths, headed } => {
                let header = paths.iter().map(|(header, _)| header.clone()).collect::<Vec<_>>();
                let mut rows = if *headed && is_first { vec![header] } else { Vec::new() };
                let row = |object: &Value| {
                    paths.iter().map(|(_, path)| path.render_or_none(object)).collect()
                };
                rows.extend(objects.iter().map(|(_, object)| row(object)));
                print!("{}", columns(&rows));
            }
            Self::Json { .. } => print!("{}", json_text(document(objects, alone))?),
            Self::Yaml { .. } => {
                let text = skiff_yaml::write(&document(objects, alone))?;
                let separator = if is_first { "" } else { "---\n" };
                print!("{separator}{text}");
            }
            Self::JsonPath(template) => {
                print!("{}", template.try_render(&document(objects, alone))?)
            }
            Self::JsonPathAsJson(template) => {
                print!("{}", json_text(json!(template.all(&document(objects, alone))))?);
            }
            Self::Go(template) => print!("{}", template.render(&document(objects, alone))?),
        }
        Ok(())
    }
}

/// Formats JSON like `kubectl`: sorted, and indented by four spaces.
pub(crate) fn json_text(mut value: Value) -> anyhow::Result<String> {
    value.sort_all_objects();
    let mut bytes = Vec::new();
    let formatter = serde_json::ser::PrettyFormatter::with_indent(b"    ");
    let mut serializer = serde_json::Serializer::with_formatter(&mut bytes, formatter);
    serde::Serialize::serialize(&value, &mut serializer)?;
    Ok(String::from_utf8(bytes)? + "\n")
}

/// Removes the managers of fields, which are often half of an object.
pub(crate) fn hide_managed_fields(object: &mut Value) {
    if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.remove("managedFields");
    }
}

/// Decodes the values of secrets.
pub(crate) fn from_base64(text: &str) -> Option<Vec<u8>> {
    skiff_json::base64(text.trim())
}

/// Encodes the values of secrets.
pub(crate) fn to_base64(bytes: &[u8]) -> String {
    base64::engine::general_purpose::STANDARD.encode(bytes)
}

fn document(mut objects: Vec<(Kind, Value)>, alone: bool) -> Value {
    if alone && objects.len() == 1 {
        return objects.remove(0).1;
    }
    let items: Vec<Value> = objects.into_iter().map(|(_, object)| object).collect();
    json!({"apiVersion": "v1", "kind": "List", "items": items, "metadata": {"resourceVersion": ""}})
}

fn custom_columns(text: &str) -> anyhow::Result<Vec<(String, Template)>> {
    text.split(',')
        .map(|column| {
            let (header, path) =
                column.split_once(':').with_context(|| format!("{column:?} is not HEADER:PATH"))?;
            Ok((header.to_owned(), Template::parse_path(path)?))
        })
        .collect()
}

/// Reads columns from a file: a line of headers, and one of paths.
fn columns_file(text: &str) -> anyhow::Result<Vec<(String, Template)>> {
    let mut lines = text.lines().map(str::split_whitespace);
    let (Some(headers), Some(paths)) = (lines.next(), lines.next()) else {
        bail!("a file of columns has a line of headers and a line of paths");
    };
    let headers: Vec<_> = headers.collect();
    let paths: Vec<_> = paths.collect();
    if headers.len() != paths.len() {
        bail!("number of headers ({}) and paths ({}) differ", headers.len(), paths.len());
    }
    let column =
        |(header, path): (&&str, &&str)| Ok(((*header).to_owned(), Template::parse_path(path)?));
    headers.iter().zip(&paths).map(column).collect()
}

/// Replaces control characters by visible ones, such as `^[` for an escape,
/// because they would control the terminal. Events and other objects may
/// contain them.
pub(crate) fn escape_controls(text: &str) -> Cow<'_, str> {
    let steers = |c: char| c.is_control() && c != '\n' && c != '\t';
    if !text.contains(steers) {
        return text.into();
    }
    let show = |c: char| match u8::try_from(c) {
        Ok(code @ (0..0x20 | 0x7f)) if steers(c) => format!("^{}", char::from(code ^ 0x40)),
        _ if steers(c) => c.escape_unicode().to_string(),
        _ => c.to_string(),
    };
    text.chars().map(show).collect()
}

/// Formats rows as aligned columns, separated by three spaces.
pub(crate) fn columns(rows: &[Vec<String>]) -> String {
    let rows: Vec<Vec<Cow<'_, str>>> =
        rows.iter().map(|row| row.iter().map(|cell| escape_controls(cell)).collect()).collect();
    let mut widths: Vec<usize> = Vec::new();
    for row in &rows {
        for (place, cell) in row.iter().enumerate() {
            let width = cell.chars().count();
            match widths.get_mut(place) {
                Some(widest) => *widest = (*widest).max(width),
                None => widths.push(width),
            }
        }
    }
    let mut text = String::new();
    for row in &rows {
        let mut line = String::new();
        for (place, cell) in row.iter().enumerate() {
            line.push_str(cell);
            if place + 1 < row.len() {
                let gap = widths[place] + 3 - cell.chars().count();
                line.extend(std::iter::repeat_n(' ', gap));
            }
        }
        text.push_str(line.trim_end());
        text.push('\n');
    }
    text
}

/// Formats a cell of the server's table as one line without control characters.
pub(crate) fn table_cell(value: &Value) -> String {
    let text = if value.is_null() { String::new() } else { cell(value) };
    match text.split_once(['\n', '\r', '\u{c}']) {
        Some((first, _)) => format!("{}...", escape_controls(first)),
        None => escape_controls(&text).into_owned(),
    }
}

/// Formats a simple value.
pub(crate) fn cell(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Null => "<none>".into(),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_aligned() {
        let rows = [
            vec!["NAME".into(), "AGE".into()],
            vec!["a-long-name".into(), "5m".into()],
            vec!["b".into(), String::new()],
        ];
        assert_eq!(columns(&rows), "NAME          AGE\na-long-name   5m\nb\n");
    }

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(escape_controls("a\tb ü\n"), "a\tb ü\n");
        assert_eq!(escape_controls("\u{1b}[31m\r\u{7f}\u{9b}"), "^[[31m^M^?\\u{9b}");
        assert_eq!(columns(&[vec!["\u{1b}]0;x\u{7}".into(), "b".into()]]), "^[]0;x^G   b\n");
        assert_eq!(table_cell(&json!("one\ntwo")), "one...");
        assert_eq!(table_cell(&Value::Null), "");
    }

    #[test]
    fn managed_fields_are_hidden() {
        let mut object = json!({"metadata": {"name": "a", "managedFields": [{}]}});
        hide_managed_fields(&mut object);
        assert_eq!(object, json!({"metadata": {"name": "a"}}));
        let shown = Format::parse("yaml").unwrap().with_managed_fields(true);
        assert!(matches!(shown, Format::Yaml { whole: true }));
    }

    #[test]
    fn unknown_formats_are_refused() {
        assert!(Format::parse("xml").is_err());
        assert!(Format::parse("jsonpath={.a[}").is_err());
        assert!(Format::parse("custom-columns=NAME").is_err());
        assert!(Format::parse("custom-columns=NAME:.metadata.name").is_ok());
    }
}
