//! Prints objects in the formats that `--output` selects: tables, whole objects, or selected
//! fields.

use std::borrow::Cow;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, bail};
use base64::Engine as _;
use serde_json::{Value, json};
use skiff_api::jsonpath::Template;
use skiff_api::meta;
use skiff_util::console::write_raw;

use super::discover::Kind;
use super::{go_template, tabs};
pub(crate) use skiff_util::console::escape_controls;

#[derive(Debug)]
pub(crate) enum Format {
    /// A table whose columns the server chooses.
    Table {
        /// Whether the extra columns of `-o wide` are included.
        wide: bool,
    },
    /// Complete objects as JSON. `metadata.managedFields` is included only if `show_managed_fields`
    /// is set.
    Json {
        show_managed_fields: bool,
    },
    Yaml {
        show_managed_fields: bool,
    },
    Name,
    JsonPath(Template),
    /// The values that a JSONPath expression selects, printed as a JSON list.
    JsonPathAsJson(Template),
    Go(go_template::Template),
    Columns {
        /// The header and the JSONPath expression of each column.
        columns: Vec<(String, Template)>,
        show_headers: bool,
    },
}

/// Says when [`Format::print`] wraps the objects in a `List`.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum AsList {
    Always,
    /// A single object is printed directly.
    UnlessSingle,
}

impl Format {
    pub(crate) fn parse(output: &str) -> anyhow::Result<Self> {
        let (name, argument) = output.split_once('=').unwrap_or((output, ""));
        let read_template_file = || {
            let text = super::manifest::read(Path::new(argument));
            text.with_context(|| format!("cannot read the template {argument:?}"))
        };
        if argument.is_empty() && (name.contains("template") || name.contains("jsonpath")) {
            bail!("template format specified but no template given; write -o {name}=…");
        }
        Ok(match name.to_lowercase().as_str() {
            "" => Self::Table { wide: false },
            "wide" => Self::Table { wide: true },
            "json" => Self::Json { show_managed_fields: false },
            "yaml" => Self::Yaml { show_managed_fields: false },
            "name" => Self::Name,
            "jsonpath" => Self::JsonPath(Template::parse(argument)?),
            "jsonpath-file" => Self::JsonPath(Template::parse(&read_template_file()?)?),
            "jsonpath-as-json" => Self::JsonPathAsJson(Template::parse(argument)?),
            "go-template" | "template" => Self::Go(go_template::Template::parse(argument)?),
            "go-template-file" | "templatefile" => {
                Self::Go(go_template::Template::parse(&read_template_file()?)?)
            }
            "custom-columns" => {
                Self::Columns { columns: parse_custom_columns(argument)?, show_headers: true }
            }
            "custom-columns-file" => Self::Columns {
                columns: parse_custom_columns_file(&read_template_file()?)?,
                show_headers: true,
            },
            _ => bail!(
                "unknown --output format {output:?}; use one of: json, yaml, name, wide, \
                 jsonpath=…, jsonpath-as-json=…, jsonpath-file=…, go-template=…, \
                 go-template-file=…, custom-columns=…, custom-columns-file=…"
            ),
        })
    }

    /// Sets whether the JSON and YAML formats include `metadata.managedFields`.
    pub(crate) fn with_managed_fields(self, shown: bool) -> Self {
        match self {
            Self::Json { .. } => Self::Json { show_managed_fields: shown },
            Self::Yaml { .. } => Self::Yaml { show_managed_fields: shown },
            other => other,
        }
    }

    /// Turns off the header row of the `custom-columns` format. Other formats are unchanged.
    pub(crate) fn without_headers(self) -> Self {
        match self {
            Self::Columns { columns, .. } => Self::Columns { columns, show_headers: false },
            other => other,
        }
    }

    /// Prints `objects` in this format.
    pub(crate) fn print(
        &self,
        mut objects: Vec<(Kind, Value)>,
        as_list: AsList,
    ) -> anyhow::Result<()> {
        // A command may call this method several times. Only the first call prints the table
        // header, and later calls print `---` before their YAML document.
        static HAS_PRINTED: AtomicBool = AtomicBool::new(false);
        let is_first = !HAS_PRINTED.swap(true, Ordering::Relaxed);
        if matches!(
            self,
            Self::Json { show_managed_fields: false } | Self::Yaml { show_managed_fields: false }
        ) {
            objects.iter_mut().for_each(|(_, object)| hide_managed_fields(object));
        }
        match self {
            Self::Table { .. } => bail!(
                "cannot print these objects as a table, because only the server builds tables; \
                 choose another --output format"
            ),
            Self::Name => {
                for (kind, object) in &objects {
                    println!("{}", kind.type_and_name(meta::name(object)));
                }
            }
            Self::Columns { columns: paths, show_headers: headed } => {
                let header = paths.iter().map(|(header, _)| header.clone()).collect::<Vec<_>>();
                let mut rows = if *headed && is_first { vec![header] } else { Vec::new() };
                let row = |object: &Value| {
                    paths.iter().map(|(_, path)| path.render_or_none(object)).collect()
                };
                rows.extend(objects.iter().map(|(_, object)| row(object)));
                print!("{}", align_columns(&rows));
            }
            Self::Json { .. } => write_raw(json_text(single_object_or_list(objects, as_list))?),
            Self::Yaml { .. } => {
                let text = skiff_text::yaml::write(&single_object_or_list(objects, as_list))?;
                let separator = if is_first { "" } else { "---\n" };
                write_raw(format!("{separator}{text}"));
            }
            Self::JsonPath(template) => {
                write_raw(template.try_render(&single_object_or_list(objects, as_list))?);
            }
            Self::JsonPathAsJson(template) => {
                let object = single_object_or_list(objects, as_list);
                write_raw(json_text(json!(template.all(&object)))?);
            }
            Self::Go(template) => {
                write_raw(template.render(&single_object_or_list(objects, as_list))?);
            }
        }
        Ok(())
    }
}

/// Prints a YAML document unchanged, because a program may read it.
pub(crate) fn print_yaml(document: &Value) -> anyhow::Result<()> {
    write_raw(skiff_text::yaml::write(document)?);
    Ok(())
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

/// Removes `metadata.managedFields`, which often makes up half of an object's text.
pub(crate) fn hide_managed_fields(object: &mut Value) {
    if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.remove("managedFields");
    }
}

/// Decodes base64 text, such as a value in a Secret. Returns `None` if the text is not valid
/// base64.
pub(crate) fn from_base64(text: &str) -> Option<Vec<u8>> {
    skiff_text::json::base64(text.trim())
}

/// Encodes bytes as base64, for example for a value in a Secret.
pub(crate) fn to_base64(bytes: &[u8]) -> String {
    base64::engine::general_purpose::STANDARD.encode(bytes)
}

fn single_object_or_list(mut objects: Vec<(Kind, Value)>, as_list: AsList) -> Value {
    if as_list == AsList::UnlessSingle && objects.len() == 1 {
        return objects.remove(0).1;
    }
    let items: Vec<Value> = objects.into_iter().map(|(_, object)| object).collect();
    json!({"apiVersion": "v1", "kind": "List", "items": items, "metadata": {"resourceVersion": ""}})
}

fn parse_custom_columns(text: &str) -> anyhow::Result<Vec<(String, Template)>> {
    text.split(',')
        .map(|column| {
            let (header, path) = column.split_once(':').with_context(|| {
                format!("the custom column {column:?} must have the form HEADER:PATH")
            })?;
            Ok((header.to_owned(), Template::parse_path(path)?))
        })
        .collect()
}

/// Parses a file of custom columns. Its first line contains the headers, and its second line
/// contains the JSONPath expressions.
fn parse_custom_columns_file(text: &str) -> anyhow::Result<Vec<(String, Template)>> {
    let mut lines = text.lines().map(str::split_whitespace);
    let header_line = lines.next();
    let path_line = lines.next();
    let Some((headers, paths)) = header_line.zip(path_line) else {
        bail!("a custom-columns file must have one line of headers, followed by one line of paths");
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

/// Formats rows as aligned columns, separated by three spaces.
pub(crate) fn align_columns(rows: &[Vec<String>]) -> String {
    let columns = rows.iter().map(Vec::len).max().unwrap_or(0);
    let mut table = Vec::new();
    for row in rows {
        let mut cells: Vec<Cow<'_, str>> = row.iter().map(|cell| escape_controls(cell)).collect();
        // Fill up a short row, because it would otherwise end the columns that it lacks.
        cells.resize(columns, Cow::Borrowed(""));
        table.push(cells);
    }
    let mut text = String::new();
    for line in tabs::align_cells(&table, 3) {
        text.push_str(line.trim_end());
        text.push('\n');
    }
    text
}

/// Formats a cell of the server's table as one line without control characters.
pub(crate) fn table_cell(value: &Value) -> String {
    let text = if value.is_null() { String::new() } else { cell_text(value) };
    match text.split_once(['\n', '\r', '\u{c}']) {
        Some((first, _)) => format!("{}...", escape_controls(first)),
        None => escape_controls(&text).into_owned(),
    }
}

/// Formats a JSON value for a table cell. A string has no quotes, and null becomes `<none>`.
pub(crate) fn cell_text(value: &Value) -> String {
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
        assert_eq!(align_columns(&rows), "NAME          AGE\na-long-name   5m\nb\n");
    }

    #[test]
    fn neither_a_short_row_nor_a_line_break_ends_a_column() {
        let rows = [
            vec!["a".into(), "b\nc".into(), "d".into()],
            vec!["long".into()],
            vec!["e".into(), "f".into(), "g".into()],
        ];
        assert_eq!(align_columns(&rows), "a      b\nc   d\nlong\ne      f     g\n");
    }

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(align_columns(&[vec!["\u{1b}]0;x\u{7}".into(), "b".into()]]), "^[]0;x^G   b\n");
        assert_eq!(table_cell(&json!("one\ntwo")), "one...");
        assert_eq!(table_cell(&Value::Null), "");
    }

    #[test]
    fn managed_fields_are_hidden() {
        let mut object = json!({"metadata": {"name": "a", "managedFields": [{}]}});
        hide_managed_fields(&mut object);
        assert_eq!(object, json!({"metadata": {"name": "a"}}));
        let shown = Format::parse("yaml").unwrap().with_managed_fields(true);
        assert!(matches!(shown, Format::Yaml { show_managed_fields: true }));
    }

    #[test]
    fn unknown_formats_are_refused() {
        assert!(Format::parse("xml").is_err());
        assert!(Format::parse("jsonpath={.a[}").is_err());
        assert!(Format::parse("custom-columns=NAME").is_err());
        assert!(Format::parse("custom-columns=NAME:.metadata.name").is_ok());
    }
}
