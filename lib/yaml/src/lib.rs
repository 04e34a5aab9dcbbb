//! Reads YAML as Kubernetes reads it, and writes YAML that reads back the same.
//!
//! Kubernetes converts YAML to JSON with go-yaml, which follows YAML 1.1 with some changes:
//! `0440` is an octal number, `yes` a boolean, `<<` merges objects, and a key becomes text.
//! Here `events` parses a text, `tree` builds its nodes within limits, `scalar` gives them
//! their types, and `node` converts them. [`mistakes`] explains a file after a failure.
//!
//! Where one document is expected, Kubernetes ignores further ones; this reader refuses them
//! unless they are empty. It takes a few valid texts that Kubernetes refuses, such as `[a?b]`.

mod events;
mod mask;
mod node;
mod scalar;
mod tree;

mod config;
mod encoding;
mod error;
mod write;

pub mod mistakes;

#[cfg(test)]
mod tests;

use serde_json::Value;

pub use config::write_config;
pub use encoding::decode;
pub use error::Error;
pub use node::{Content, Node};
pub use scalar::Scalar;
use tree::{Dialect, Tree, TreeSize};
pub use write::write;

/// Greatest size of a document from a client, with aliases expanded. It may have as much text
/// as a body in JSON.
const UNTRUSTED_SIZE_LIMIT: TreeSize = TreeSize { nodes: 200_000, text_bytes: 3 << 20 };

/// Greatest number of bytes in all `%TAG` lines from a client. The parser reads them again
/// for each directive and each tag.
const MAX_TAG_DIRECTIVE_BYTES: usize = 1024;

/// Greatest number of bytes of white space in a row from a client. Within a scalar, the
/// parser clears a buffer of that size after each word.
const MAX_WHITESPACE_RUN_BYTES: usize = 10_000;

/// Reads one document in YAML or JSON. The last value of a repeated key counts.
pub fn read(text: &str) -> Result<Value, Error> {
    if (looks_like_json_object(text) || text.trim_start().starts_with('['))
        && let Ok(value) = skiff_json::read(text.as_bytes())
    {
        return Ok(value);
    }
    Tree::parse(text, TreeSize::limit_for_file(text))?.single_document()?.to_value()
}

/// Reads one document in which `yes`, `0440` and `1_000` are text, as released versions of Skiff do.
pub fn read_as_1_2(text: &str) -> Result<Value, Error> {
    Tree::parse_in_dialect(text, TreeSize::limit_for_file(text), Dialect::Yaml12)?
        .single_document()?
        .to_value()
}

/// Reads all documents in YAML or JSON, as `kubectl -f` does. Empty ones are left out.
pub fn read_all(text: &str) -> Result<Vec<Value>, Error> {
    read_documents(text, Dialect::Kubernetes)
}

/// Reads the resources or patches of a kustomization. Unlike in [`read_all`], a key stays as it
/// is written, and a merge overrides none. `yes` and the object's labels and annotations are
/// text, and the last line gets no line break.
pub fn read_all_as_kustomize(text: &str) -> Result<Vec<Value>, Error> {
    read_documents(text, Dialect::Kustomize)
}

fn read_documents(text: &str, dialect: Dialect) -> Result<Vec<Value>, Error> {
    if looks_like_json_object(text)
        && let Ok(values) = skiff_json::read_all(text.as_bytes())
    {
        return Ok(values);
    }
    // kubectl splits a file by lines. So the last one gets a line break, and each of several
    // files that were joined may have a byte order mark.
    let mut text = text.replace("---\n\u{feff}", "---\n").replace("---\r\n\u{feff}", "---\n");
    if dialect == Dialect::Kubernetes && !text.ends_with('\n') {
        text.push('\n');
    }
    let tree = match Tree::parse_in_dialect(&text, TreeSize::limit_for_file(&text), dialect) {
        Ok(tree) => tree,
        // A JSON patch may have escapes that YAML refuses.
        Err(error) => {
            return skiff_json::read(text.as_bytes()).map(|list| vec![list]).or(Err(error));
        }
    };
    tree.documents.iter().filter(|node| !node.is_null()).map(|node| node.to_value()).collect()
}

/// Reads a file of settings, in which no key may be repeated. Its scalars keep their spelling
/// for a reader that expects text: [`Node`] is a `serde::Deserializer`.
pub fn read_settings(text: &str) -> Result<Node, Error> {
    let mut tree = Tree::parse(text, TreeSize::limit_for_file(text))?;
    match std::mem::take(&mut tree.duplicates).into_iter().next() {
        Some(duplicate) => Err(duplicate),
        None => Ok(Node::clone(&*tree.single_document()?)),
    }
}

/// A document from a client.
#[derive(Debug)]
pub struct Document {
    /// The value, in which the last value of a repeated key counts.
    pub value: Value,
    /// Messages about repeated keys, with Kubernetes' wording: `line 3: key "a" already set
    /// in map`.
    pub duplicates: Vec<String>,
}

/// Reads one document from a client, in time and memory that grow only with its length.
/// Errors have Kubernetes' form: a line and a cause.
pub fn read_untrusted(bytes: &[u8]) -> Result<Document, Error> {
    let text = decode(bytes).map_err(Error::without_column_and_hint)?;
    reject_slow_to_parse_text(&text)?;
    let tree = Tree::parse(&text, UNTRUSTED_SIZE_LIMIT).map_err(Error::without_column_and_hint)?;
    let duplicates = tree.duplicates.iter().map(Error::to_string).collect();
    Ok(Document { value: tree.single_document()?.to_value()?, duplicates })
}

/// JSON has a parser of its own, because YAML refuses some of its tabs and escapes.
fn looks_like_json_object(text: &str) -> bool {
    text.trim_start().starts_with('{')
}

/// Refuses what would keep the parser busy between two events.
fn reject_slow_to_parse_text(text: &str) -> Result<(), Error> {
    let lines = text.trim_start_matches('\u{feff}');
    let lines = lines.split(['\n', '\r', '\u{85}', '\u{2028}', '\u{2029}']);
    let directive_bytes: usize = lines.filter(|line| line.starts_with("%TAG")).map(str::len).sum();
    if directive_bytes > MAX_TAG_DIRECTIVE_BYTES {
        return Err(Error::new(
            1,
            format!("more than {MAX_TAG_DIRECTIVE_BYTES} bytes of %TAG directives"),
        ));
    }
    let mut whitespace_start = 0;
    for (offset, character) in text.char_indices() {
        if !character.is_whitespace() {
            whitespace_start = offset + character.len_utf8();
        } else if offset - whitespace_start >= MAX_WHITESPACE_RUN_BYTES {
            let why = format!("more than {MAX_WHITESPACE_RUN_BYTES} bytes of white space in a row");
            return Err(Error::at_byte_offset(text.as_bytes(), whitespace_start, why));
        }
    }
    Ok(())
}
