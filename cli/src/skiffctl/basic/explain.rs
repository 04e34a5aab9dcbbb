//! `explain`: describes the fields of a type, from the server's OpenAPI documents.

use anyhow::{Context, bail};
use clap::Args;
use serde_json::Value;
use skiff_api::untyped::items;

use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::discover::Kind;

/// Width of descriptions.
const WIDTH: usize = 80;

/// `explain`.
#[derive(Debug, Args)]
pub(crate) struct ExplainArgs {
    /// TYPE or TYPE.FIELD.FIELD
    path: String,
    /// Show the names of all fields below
    #[arg(long)]
    recursive: bool,
    /// Version of the type, such as apps/v1
    #[arg(long)]
    api_version: Option<String>,
    /// Ignored; there is one format
    #[arg(long, hide = true)]
    output: Option<String>,
}

pub(crate) async fn run(session: &Session, args: ExplainArgs) -> anyhow::Result<()> {
    let (kind, fields) = find(session, &args).await?;
    let root = if kind.group.is_empty() { "api" } else { "apis" };
    let document = session.get(&format!("/openapi/v3/{root}/{}", kind.api_version())).await?;
    let schemas = &document["components"]["schemas"];
    print!("{}", explain(schemas, &kind, &fields, args.recursive)?);
    Ok(())
}

/// Finds the type. Its name may contain a group (`ingresses.networking.k8s.io`).
async fn find(session: &Session, args: &ExplainArgs) -> anyhow::Result<(Kind, Vec<String>)> {
    let kinds = session.kinds().await?;
    let words: Vec<&str> = args.path.trim_matches('.').split('.').collect();
    if let Some(version) = &args.api_version {
        let named = |kind: &&Kind| kind.api_version() == *version && kind.is_named(words[0]);
        let found = kinds.0.iter().find(named);
        let found = found
            .with_context(|| format!("couldn't find resource for {version:?}, {}", words[0]))?;
        return Ok((found.clone(), words[1..].iter().map(|word| (*word).to_owned()).collect()));
    }
    // The longest beginning that names a type wins, then the fields follow.
    let found = (1..=words.len())
        .rev()
        .find_map(|length| Some((kinds.find(&words[..length].join(".")).ok()?, length)));
    let Some((kind, length)) = found else {
        bail!("the server doesn't have a resource type {:?}", words[0])
    };
    Ok((kind.clone(), words[length..].iter().map(|word| (*word).to_owned()).collect()))
}

fn explain(
    schemas: &Value,
    kind: &Kind,
    fields: &[String],
    recursive: bool,
) -> anyhow::Result<String> {
    let is_meant = |schema: &Value| {
        let names = items(&schema["x-kubernetes-group-version-kind"]).iter();
        names.into_iter().any(|name| {
            name["group"] == *kind.group
                && name["version"] == *kind.version
                && name["kind"] == *kind.kind
        })
    };
    let all = schemas.as_object().into_iter().flatten();
    let schema = all.map(|(_, schema)| schema).find(|schema| is_meant(schema));
    let mut schema =
        schema.with_context(|| format!("the server does not describe {}", kind.kind))?;
    let mut text = String::new();
    if !kind.group.is_empty() {
        text.push_str(&format!("GROUP:      {}\n", kind.group));
    }
    text.push_str(&format!("KIND:       {}\nVERSION:    {}\n\n", kind.kind, kind.version));
    let mut description = schema["description"].as_str().unwrap_or_default().to_owned();
    for field in fields {
        let found = inner(schemas, schema)["properties"].get(field);
        let found = found.with_context(|| format!("field {field:?} does not exist"))?;
        description = describe(schemas, found);
        // The type has a description of its own.
        let of_type = inner(schemas, found)["description"].as_str().unwrap_or_default();
        if !description.is_empty() && !description.contains(of_type) {
            description = format!("{description}\n{of_type}");
        }
        schema = found;
    }
    if let Some(field) = fields.last() {
        text.push_str(&format!("FIELD: {field} <{}>\n", type_of(schemas, schema)));
        text.push_str(&enumeration(schema, 0));
        text.push('\n');
    }
    text.push_str("\nDESCRIPTION:\n".trim_start_matches(if fields.is_empty() { "\n" } else { "" }));
    let description = if description.is_empty() { "<empty>".into() } else { description };
    text.push_str(&wrap(&description, 4));
    text.push_str("    \n");
    let inner = inner(schemas, schema);
    if inner["properties"].is_object() {
        text.push_str("FIELDS:\n");
        list_fields(schemas, inner, recursive, &[], &mut text);
    }
    Ok(text + "\n")
}

fn list_fields(
    schemas: &Value,
    schema: &Value,
    recursive: bool,
    above: &[&Value],
    text: &mut String,
) {
    // A type may contain itself.
    if above.iter().any(|outer| std::ptr::eq(*outer, schema)) {
        return;
    }
    let level = above.len() + 1;
    let path = [above, &[schema]].concat();
    let required = schema["required"].as_array().map_or(&[][..], Vec::as_slice);
    let mut fields: Vec<_> = schema["properties"].as_object().into_iter().flatten().collect();
    fields.sort_by_key(|(name, _)| *name);
    for (name, field) in fields {
        let mark = if required.iter().any(|known| known == name) { " -required-" } else { "" };
        let indent = "  ".repeat(level);
        text.push_str(&format!("{indent}{name}\t<{}>{mark}\n", type_of(schemas, field)));
        text.push_str(&enumeration(field, level));
        if recursive {
            list_fields(schemas, inner(schemas, field), true, &path, text);
        } else {
            let description = describe(schemas, field);
            let description =
                if description.is_empty() { "<no description>".into() } else { description };
            text.push_str(&wrap(&description, 4));
            text.push('\n');
        }
    }
}

fn enumeration(field: &Value, level: usize) -> String {
    let values: Vec<String> =
        items(&field["enum"]).iter().map(crate::skiffctl::shared::output::cell).collect();
    if values.is_empty() {
        return String::new();
    }
    format!("{}enum: {}\n", "  ".repeat(level), values.join(", "))
}

/// Follows a reference.
fn resolve<'a>(schemas: &'a Value, schema: &'a Value) -> &'a Value {
    let reference = schema["$ref"].as_str().or(schema["allOf"][0]["$ref"].as_str());
    match reference.and_then(|reference| reference.rsplit('/').next()) {
        Some(name) => &schemas[name],
        None => schema,
    }
}

/// The schema whose fields a path continues with: that of items, for lists and
/// mappings.
fn inner<'a>(schemas: &'a Value, schema: &'a Value) -> &'a Value {
    let schema = resolve(schemas, schema);
    match (&schema["items"], &schema["additionalProperties"]) {
        (items @ Value::Object(_), _) => inner(schemas, items),
        (_, values @ Value::Object(_)) => inner(schemas, values),
        _ => schema,
    }
}

fn describe(schemas: &Value, field: &Value) -> String {
    let own = field["description"].as_str().filter(|text| !text.is_empty());
    own.or(resolve(schemas, field)["description"].as_str()).unwrap_or_default().to_owned()
}

/// `string`, `[]Container`, `map[string]string`.
fn type_of(schemas: &Value, field: &Value) -> String {
    let reference = field["$ref"].as_str().or(field["allOf"][0]["$ref"].as_str());
    if let Some(reference) = reference {
        let schema = resolve(schemas, field);
        // Times and quantities are texts with a name.
        let name = reference.rsplit(['.', '/']).next().unwrap_or_default();
        let is_plain = !schema["properties"].is_object() && schema["type"] == "string";
        return if is_plain && !["Quantity", "IntOrString"].contains(&name) {
            "string".into()
        } else {
            name.to_owned()
        };
    }
    match field["type"].as_str() {
        Some("array") => format!("[]{}", type_of(schemas, &field["items"])),
        Some("object") if field["additionalProperties"].is_object() => {
            format!("map[string]{}", type_of(schemas, &field["additionalProperties"]))
        }
        Some("object") | None => "Object".into(),
        Some(plain) => plain.to_owned(),
    }
}

/// Breaks text between words, and indents it.
fn wrap(text: &str, indent: usize) -> String {
    let mut wrapped = String::new();
    for paragraph in text.trim_end().split('\n') {
        let words = paragraph.trim_start();
        // Lists are indented.
        let mut line = paragraph[..paragraph.len() - words.len()].to_owned();
        for word in words.split(' ') {
            let has_words = !line.trim_start().is_empty();
            if has_words && indent + line.chars().count() + 1 + word.chars().count() > WIDTH {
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
        let wrapped = wrap(&format!("{long}\n  * item"), 4);
        let lines: Vec<&str> = wrapped.lines().collect();
        assert_eq!(lines[0], format!("    {}", "word ".repeat(15).trim_end()));
        assert_eq!(
            lines[1..],
            [format!("    {}", "word ".repeat(5).trim_end()), "      * item".into()]
        );
    }
}
