//! Reads YAML in the same way as Kubernetes. Also writes YAML so that reading it again gives the
//! same value.
//!
//! Kubernetes converts YAML to JSON with the library go-yaml, which follows YAML 1.1 with some
//! changes. For example, `0440` is an octal number, `yes` is a boolean, `<<` merges objects, and
//! every key becomes a string.
//!
//! The module `events` parses a text, and `tree` builds the nodes and enforces size limits.
//! `scalar` determines the type of each scalar, and `node` converts the nodes to JSON. After a
//! failure, [`mistakes`] explains what is wrong with a file.
//!
//! There are two differences from Kubernetes. Where one document is expected, Kubernetes ignores
//! further documents, but Skiff rejects them unless they are empty. Skiff also accepts a few
//! valid texts that Kubernetes rejects, such as `[a?b]`.

mod events;
mod mask;
mod node;
mod scalar;
mod tree;

mod encoding;
mod error;
mod repeated;
mod write;

pub mod mistakes;

#[cfg(test)]
mod tests;

use serde_json::Value;

pub use encoding::decode;
pub use error::Error;
pub use node::{Content, Node};
pub use scalar::Scalar;
pub use tree::Dialect;
use tree::{ParsedYaml, TreeSize};
pub use write::write;

/// The maximum size of a YAML document from an API client, after its aliases are expanded. The
/// document may contain as much text as a JSON request body.
const UNTRUSTED_SIZE_LIMIT: TreeSize = TreeSize { nodes: 200_000, text_bytes: 3 << 20 };

/// The maximum total size in bytes of all `%TAG` lines in a document from an API client. The limit
/// is needed because the parser reads these lines again for each directive and each tag.
const MAX_TAG_DIRECTIVE_BYTES: usize = 1024;

/// The maximum number of consecutive bytes of white space in a YAML document from an API client.
///
/// Without this limit, parsing could be very slow. The parser copies white space inside a value
/// into a buffer, and then clears that whole buffer again after every following word.
const MAX_WHITESPACE_RUN_BYTES: usize = 10_000;

/// Parses a single document in YAML or JSON. If a key is repeated, its last value is used.
pub fn read(text: &str) -> Result<Value, Error> {
    if (looks_like_json_object(text) || text.trim_start().starts_with('['))
        && let Ok(value) = crate::json::read(text.as_bytes())
    {
        return Ok(value);
    }
    ParsedYaml::parse(text, TreeSize::size_limit_for_user_file(text))?.single_document()?.to_value()
}

/// Parses a single document by the rules of YAML 1.2, in which `yes`, `0440` and `1_000` are
/// strings. The manifest of a running static pod may be valid only by these rules.
pub fn read_as_1_2(text: &str) -> Result<Value, Error> {
    ParsedYaml::parse_with_yaml_dialect(
        text,
        TreeSize::size_limit_for_user_file(text),
        Dialect::Yaml12,
    )?
    .single_document()?
    .to_value()
}

/// Parses all documents of a YAML or JSON text, as `kubectl -f` does. Empty documents are left out.
pub fn read_all(text: &str) -> Result<Vec<Value>, Error> {
    read_documents(text, Dialect::Kubernetes)
}

/// Parses the resources or patches of a kustomization by Kustomize's rules. These rules differ from
/// [`read_all`] as follows:
///
/// - A key is kept exactly as it is written.
/// - A merge (`<<`) never overrides a key that the object has itself.
/// - Words such as `yes`, and the values of the object's labels and annotations, are strings.
/// - No line break is added to the last line.
pub fn read_all_as_kustomize(text: &str) -> Result<Vec<Value>, Error> {
    read_documents(text, Dialect::Kustomize)
}

fn read_documents(text: &str, dialect: Dialect) -> Result<Vec<Value>, Error> {
    if looks_like_json_object(text)
        && let Ok(values) = crate::json::read_all(text.as_bytes())
    {
        return Ok(values);
    }
    let text = as_kubectl_splits(text, dialect);
    let tree = match ParsedYaml::parse_with_yaml_dialect(
        &text,
        TreeSize::size_limit_for_user_file(&text),
        dialect,
    ) {
        Ok(tree) => tree,
        // A JSON patch may contain escape sequences that YAML rejects, so try to parse the text as
        // JSON.
        Err(error) => {
            return crate::json::read(text.as_bytes()).map(|list| vec![list]).or(Err(error));
        }
    };
    tree.documents.iter().filter(|node| !node.is_null()).map(|node| node.to_value()).collect()
}

/// Imitates kubectl, which splits a file into lines. As a result, the last line always ends with a
/// line break. Also, if several files were concatenated, each of them may start with a byte order
/// mark.
fn as_kubectl_splits(text: &str, dialect: Dialect) -> String {
    let mut text = text.replace("---\n\u{feff}", "---\n").replace("---\r\n\u{feff}", "---\n");
    if dialect == Dialect::Kubernetes && !text.ends_with('\n') {
        text.push('\n');
    }
    text
}

/// Fails if a key is written twice in one object, because [`read_all`] would drop the first value.
/// A key may override an entry of a merge (`<<`). Only [`read_all`] reports other mistakes.
pub fn reject_repeated_keys(text: &str) -> Result<(), Error> {
    let text = as_kubectl_splits(text, Dialect::Kubernetes);
    let repeated = match ParsedYaml::parse(&text, TreeSize::size_limit_for_user_file(&text)) {
        Ok(tree) => tree.first_repeated_key,
        // YAML rejects some valid JSON, such as several objects in a row.
        Err(_) => repeated::find_in_json(&text),
    };
    repeated.map_or(Ok(()), Err)
}

/// Parses a YAML settings file, and fails if a key is repeated. The returned [`Node`] is a
/// `serde::Deserializer`, so a settings struct can be read from it. A string field of that struct
/// gets its value exactly as it was written, even if the value looks like a number.
pub fn read_settings(text: &str) -> Result<Node, Error> {
    let mut tree = ParsedYaml::parse(text, TreeSize::size_limit_for_user_file(text))?;
    match std::mem::take(&mut tree.duplicates).into_iter().next() {
        Some(duplicate) => Err(duplicate),
        None => Ok(Node::clone(&*tree.single_document()?)),
    }
}

/// A parsed YAML document from an API client.
#[derive(Debug)]
pub struct Document {
    /// The document's content. If a key is repeated, its last value is used.
    pub value: Value,
    /// The messages about repeated keys, in Kubernetes' wording. An example is
    /// `line 3: key "a" already set in map`.
    pub duplicates: Vec<String>,
}

/// Parses a single YAML document from an API client. Limits ensure that the time and memory needed
/// grow only with the document's length. Errors contain only a line number and a cause, as in
/// Kubernetes.
pub fn read_untrusted(bytes: &[u8]) -> Result<Document, Error> {
    let text = decode(bytes).map_err(Error::without_column_and_hint)?;
    reject_slow_to_parse_text(&text)?;
    let tree =
        ParsedYaml::parse(&text, UNTRUSTED_SIZE_LIMIT).map_err(Error::without_column_and_hint)?;
    let duplicates = tree.duplicates.iter().map(Error::to_string).collect();
    Ok(Document { value: tree.single_document()?.to_value()?, duplicates })
}

/// Returns true if the text starts like a JSON object. Such a text is first given to the JSON
/// parser, because YAML rejects some tabs and escape sequences that JSON allows.
fn looks_like_json_object(text: &str) -> bool {
    text.trim_start().starts_with('{')
}

/// Rejects a YAML text that would take very long to parse. Such a text has too many `%TAG`
/// directives, or too much white space in a row. The normal size limits do not help, because they
/// are checked only after the parser has returned the next value.
fn reject_slow_to_parse_text(text: &str) -> Result<(), Error> {
    let lines = text.trim_start_matches('\u{feff}');
    let lines = lines.split(['\n', '\r', '\u{85}', '\u{2028}', '\u{2029}']);
    let directive_bytes: usize = lines.filter(|line| line.starts_with("%TAG")).map(str::len).sum();
    if directive_bytes > MAX_TAG_DIRECTIVE_BYTES {
        let why =
            format!("document has more than {MAX_TAG_DIRECTIVE_BYTES} bytes of %TAG directives");
        return Err(Error::new(1, why));
    }
    let mut whitespace_start = 0;
    for (offset, character) in text.char_indices() {
        if !character.is_whitespace() {
            whitespace_start = offset + character.len_utf8();
        } else if offset - whitespace_start >= MAX_WHITESPACE_RUN_BYTES {
            let why = format!(
                "document has more than {MAX_WHITESPACE_RUN_BYTES} bytes of white space in a row"
            );
            return Err(Error::at_byte_offset(text.as_bytes(), whitespace_start, why));
        }
    }
    Ok(())
}
