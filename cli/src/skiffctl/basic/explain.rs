//! The `explain` command describes the fields of a resource type. The descriptions come from the
//! server's OpenAPI documents.

use anyhow::{Context, bail};
use clap::Args;
use serde_json::Value;
use skiff_api::untyped::items;

use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::discover::Kind;

/// The column at which descriptions are wrapped.
const LINE_WIDTH: usize = 80;

/// The arguments of `skiffctl explain`.
#[derive(Debug, Args)]
pub(crate) struct ExplainArgs {
    /// The type or field to describe, as TYPE or TYPE.FIELD.FIELD
    path: String,
    /// List the names of all nested fields
    #[arg(long)]
    recursive: bool,
    /// API version of the type, such as apps/v1
    #[arg(long)]
    api_version: Option<String>,
    /// This flag is ignored, because there is only one output format
    #[arg(long, hide = true)]
    output: Option<String>,
}

pub(crate) async fn run(session: &Session, args: ExplainArgs) -> anyhow::Result<()> {
    let (kind, fields) = resolve_kind_and_fields(session, &args).await?;
    let root = if kind.group.is_empty() { "api" } else { "apis" };
    let document = session.get(&format!("/openapi/v3/{root}/{}", kind.api_version())).await?;
    let schemas = &document["components"]["schemas"];
    print!("{}", render_explanation(schemas, &kind, &fields, args.recursive)?);
    Ok(())
}

/// Splits the command's argument into a resource type and a path of fields. The type's name may
/// itself contain dots, as in `ingresses.networking.k8s.io`.
async fn resolve_kind_and_fields(
    session: &Session,
    args: &ExplainArgs,
) -> anyhow::Result<(Kind, Vec<String>)> {
    let kinds = session.kinds().await?;
    let words: Vec<&str> = args.path.trim_matches('.').split('.').collect();
    if let Some(version) = &args.api_version {
        let is_requested = |kind: &&Kind| kind.api_version() == *version && kind.is_named(words[0]);
        let found = kinds.0.iter().find(is_requested);
        let found = found
            .with_context(|| format!("couldn't find resource for {version:?}, {}", words[0]))?;
        return Ok((found.clone(), words[1..].iter().map(|word| (*word).to_owned()).collect()));
    }
    // The longest prefix of the words that is a known type is the type. The remaining words are
    // field names.
    let found = (1..=words.len())
        .rev()
        .find_map(|length| Some((kinds.find(&words[..length].join(".")).ok()?, length)));
    let Some((kind, length)) = found else {
        bail!("the server doesn't have a resource type {:?}", words[0])
    };
    Ok((kind.clone(), words[length..].iter().map(|word| (*word).to_owned()).collect()))
}

fn render_explanation(
    schemas: &Value,
    kind: &Kind,
    fields: &[String],
    recursive: bool,
) -> anyhow::Result<String> {
    let describes_kind = |schema: &Value| {
        let names = items(&schema["x-kubernetes-group-version-kind"]).iter();
        names.into_iter().any(|name| {
            name["group"] == *kind.group
                && name["version"] == *kind.version
                && name["kind"] == *kind.kind
        })
    };
    let all = schemas.as_object().into_iter().flatten();
    let schema = all.map(|(_, schema)| schema).find(|schema| describes_kind(schema));
    let mut schema = schema.with_context(|| {
        format!("the server's OpenAPI document does not describe {}", kind.kind)
    })?;
    let mut text = String::new();
    if !kind.group.is_empty() {
        text.push_str(&format!("GROUP:      {}\n", kind.group));
    }
    text.push_str(&format!("KIND:       {}\nVERSION:    {}\n\n", kind.kind, kind.version));
    let mut description = schema["description"].as_str().unwrap_or_default().to_owned();
    for field in fields {
        let field_schema = schema_of_nested_fields(schemas, schema)["properties"].get(field);
        let field_schema =
            field_schema.with_context(|| format!("field {field:?} does not exist"))?;
        description = field_description(schemas, field_schema);
        // The field's type has a separate description. Append it, unless the field's description
        // already contains it.
        let type_description = schema_of_nested_fields(schemas, field_schema)["description"]
            .as_str()
            .unwrap_or_default();
        if !description.is_empty() && !description.contains(type_description) {
            description = format!("{description}\n{type_description}");
        }
        schema = field_schema;
    }
    if let Some(field) = fields.last() {
        text.push_str(&format!("FIELD: {field} <{}>\n", field_type_name(schemas, schema)));
        text.push_str(&render_enum_values(schema, 0));
        text.push('\n');
    }
    if !fields.is_empty() {
        text.push('\n');
    }
    text.push_str("DESCRIPTION:\n");
    let description = if description.is_empty() { "<empty>".into() } else { description };
    text.push_str(&wrap_and_indent(&description, 4));
    text.push_str("    \n");
    let innermost = schema_of_nested_fields(schemas, schema);
    if innermost["properties"].is_object() {
        text.push_str("FIELDS:\n");
        append_field_list(schemas, innermost, recursive, &[], &mut text);
    }
    Ok(text + "\n")
}

fn append_field_list(
    schemas: &Value,
    schema: &Value,
    recursive: bool,
    enclosing_schemas: &[&Value],
    text: &mut String,
) {
    // A type may contain itself. Stop if this schema is already being listed, so that the recursion
    // ends.
    if enclosing_schemas.iter().any(|outer| std::ptr::eq(*outer, schema)) {
        return;
    }
    let level = enclosing_schemas.len() + 1;
    let path = [enclosing_schemas, &[schema]].concat();
    let required = schema["required"].as_array().map_or(&[][..], Vec::as_slice);
    let mut fields: Vec<_> = schema["properties"].as_object().into_iter().flatten().collect();
    fields.sort_by_key(|(name, _)| *name);
    for (name, field) in fields {
        let required_suffix =
            if required.iter().any(|known| known == name) { " -required-" } else { "" };
        let indent = "  ".repeat(level);
        text.push_str(&format!(
            "{indent}{name}\t<{}>{required_suffix}\n",
            field_type_name(schemas, field)
        ));
        text.push_str(&render_enum_values(field, level));
        if recursive {
            let nested = schema_of_nested_fields(schemas, field);
            append_field_list(schemas, nested, recursive, &path, text);
        } else {
            let description = field_description(schemas, field);
            let description =
                if description.is_empty() { "<no description>".into() } else { description };
            text.push_str(&wrap_and_indent(&description, 4));
            text.push('\n');
        }
    }
}

fn render_enum_values(field: &Value, level: usize) -> String {
    let values: Vec<String> =
        items(&field["enum"]).iter().map(crate::skiffctl::shared::output::cell_text).collect();
    if values.is_empty() {
        return String::new();
    }
    format!("{}enum: {}\n", "  ".repeat(level), values.join(", "))
}

/// Returns the schema that a `$ref` points to, or `schema` itself if it is not a reference.
fn resolve_reference<'a>(schemas: &'a Value, schema: &'a Value) -> &'a Value {
    let reference = schema["$ref"].as_str().or(schema["allOf"][0]["$ref"].as_str());
    match reference.and_then(|reference| reference.rsplit('/').next()) {
        Some(name) => &schemas[name],
        None => schema,
    }
}

/// Returns the schema that defines the nested fields of `schema`. For a list or a mapping, this is
/// the schema of its elements.
fn schema_of_nested_fields<'a>(schemas: &'a Value, schema: &'a Value) -> &'a Value {
    let schema = resolve_reference(schemas, schema);
    match (&schema["items"], &schema["additionalProperties"]) {
        (items @ Value::Object(_), _) => schema_of_nested_fields(schemas, items),
        (_, values @ Value::Object(_)) => schema_of_nested_fields(schemas, values),
        _ => schema,
    }
}

fn field_description(schemas: &Value, field: &Value) -> String {
    let description = field["description"].as_str().filter(|text| !text.is_empty());
    description
        .or(resolve_reference(schemas, field)["description"].as_str())
        .unwrap_or_default()
        .to_owned()
}

/// Returns the name of a field's type in Go's notation, such as `string`, `[]Container` or
/// `map[string]string`.
fn field_type_name(schemas: &Value, field: &Value) -> String {
    let reference = field["$ref"].as_str().or(field["allOf"][0]["$ref"].as_str());
    if let Some(reference) = reference {
        let schema = resolve_reference(schemas, field);
        // Some named types, such as times, are only strings, and are shown as `string`. `Quantity`
        // and `IntOrString` keep their names.
        let name = reference.rsplit(['.', '/']).next().unwrap_or_default();
        let is_plain = !schema["properties"].is_object() && schema["type"] == "string";
        return if is_plain && !["Quantity", "IntOrString"].contains(&name) {
            "string".into()
        } else {
            name.to_owned()
        };
    }
    match field["type"].as_str() {
        Some("array") => format!("[]{}", field_type_name(schemas, &field["items"])),
        Some("object") if field["additionalProperties"].is_object() => {
            format!("map[string]{}", field_type_name(schemas, &field["additionalProperties"]))
        }
        Some("object") | None => "Object".into(),
        Some(plain) => plain.to_owned(),
    }
}

/// Wraps text between words, and indents each line by `indent` spaces.
fn wrap_and_indent(text: &str, indent: usize) -> String {
    let mut wrapped = String::new();
    for paragraph in text.trim_end().split('\n') {
        let words = paragraph.trim_start();
        // Keep the paragraph's leading spaces, which indent the items of a list.
        let mut line = paragraph[..paragraph.len() - words.len()].to_owned();
        for word in words.split(' ') {
            let has_words = !line.trim_start().is_empty();
            if has_words && indent + line.chars().count() + 1 + word.chars().count() > LINE_WIDTH {
                wrapped.push_str(&format!("{:indent$}{}\n", "", line.trim_end()));
                line.clear();
            } else if has_words {
                line.push(' ');
            }
            line.push_str(word);
        }
        wrapped.push_str(&format!("{:indent$}{}\n", "", line.trim_end()));
    }
    wrapped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descriptions_are_wrapped_between_words() {
        let long = "word ".repeat(20);
        let wrapped = wrap_and_indent(&format!("{long}\n  * item"), 4);
        let lines: Vec<&str> = wrapped.lines().collect();
        assert_eq!(lines[0], format!("    {}", "word ".repeat(15).trim_end()));
        assert_eq!(
            lines[1..],
            [format!("    {}", "word ".repeat(5).trim_end()), "      * item".into()]
        );
    }
}
