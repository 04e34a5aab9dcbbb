//! Builds a tree of nodes from the parser's events. It resolves aliases and merge keys, and
//! enforces the limits on size and depth.
//!
//! A short text can expand to a huge value, because an alias repeats the node of its anchor, and
//! aliases of aliases multiply. So each alias counts with the full size of its node.
//!
//! For each token, the parser checks every open list and object, so the parser's time grows with
//! the square of the depth. The depth cannot be measured in advance, because only the parser knows
//! which brackets are part of a string. So the limits are checked for each event as it arrives.

use std::collections::{HashMap, HashSet};
use std::rc::Rc;

use crate::yaml::events::{self, Event, EventKind};
use crate::yaml::repeated::{missing_separator_error, repeated_key_error};
use crate::yaml::scalar::{STANDARD_TAG_PREFIX, is_string_in_yaml_1_2};
use crate::yaml::{Content, Error, Node, Scalar, mask};

/// The maximum nesting depth of a document, after its aliases are expanded.
const MAX_DEPTH: usize = 128;

/// The maximum number of duplicate keys that are reported for one text.
pub(crate) const MAX_DUPLICATES: usize = 100;

/// The size of a YAML tree: the number of nodes, and the number of bytes in their scalars and tags.
#[derive(Clone, Copy, Default)]
pub(crate) struct TreeSize {
    pub(crate) nodes: usize,
    pub(crate) text_bytes: usize,
}

impl TreeSize {
    /// Returns the size limit for a user's own YAML file, as a number of values and bytes. The
    /// limit applies after aliases are expanded. A YAML alias (`*name`) repeats another part of the
    /// file. The limit grows with the file's length, so a file can reach it only if aliases repeat
    /// a very large amount of data.
    pub(crate) fn size_limit_for_user_file(text: &str) -> Self {
        Self { nodes: 2 * text.len() + 1_000_000, text_bytes: 2 * text.len() + (256 << 20) }
    }
}

/// The parsed documents of a YAML text.
#[derive(Default)]
pub(crate) struct ParsedYaml {
    pub(crate) documents: Vec<Rc<Node>>,
    /// An error for each key that occurs more than once in an object. This includes keys that a
    /// merge (`<<`) has inserted.
    pub(crate) duplicates: Vec<Error>,
    /// The error for the first key that is written twice in an object. The keys that a merge has
    /// inserted do not count.
    pub(crate) first_repeated_key: Option<Error>,
}

/// The set of rules that decides how YAML keys and scalars are interpreted.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub enum Dialect {
    /// The rules of the API server and of kubectl.
    #[default]
    Kubernetes,
    /// YAML is interpreted as Kustomize does it:
    /// - A key is kept as it is written.
    /// - A merge (`<<`) never overrides an object's own keys.
    /// - Words such as `yes`, and the values of labels and annotations, are strings.
    Kustomize,
    /// The rules of YAML 1.2. A key is kept as it is written. Booleans and numbers that exist only
    /// in YAML 1.1 are strings.
    Yaml12,
}

impl ParsedYaml {
    pub(crate) fn parse(text: &str, limit: TreeSize) -> Result<Self, Error> {
        Self::parse_with_yaml_dialect(text, limit, Dialect::Kubernetes)
    }

    pub(crate) fn parse_with_yaml_dialect(
        text: &str,
        limit: TreeSize,
        dialect: Dialect,
    ) -> Result<Self, Error> {
        let builder =
            |is_masked| TreeBuilder { limit, dialect, is_masked, ..TreeBuilder::default() };
        Self::build_from_events(text, builder(false)).or_else(|error| {
            // libyaml reports these two errors for some syntax that Kubernetes accepts, such as
            // `{a:}`. In that case, hide (mask) this syntax with placeholder characters, and parse
            // the text again.
            let masking_may_help =
                matches!(&*error.why, "found unexpected ':'" | "found unknown escape character");
            if masking_may_help && let Some(masked) = mask::insert_libyaml_workaround_chars(text) {
                return Self::build_from_events(&masked, builder(true));
            }
            Err(error)
        })
    }

    fn build_from_events(text: &str, mut builder: TreeBuilder) -> Result<Self, Error> {
        match events::for_each_event(text, |event| builder.handle_event(event)) {
            Ok(()) => Ok(builder.tree),
            Err(error) => Err(builder.add_enclosing_list_or_object_hint(error)),
        }
    }

    /// Returns the first document, or a null node if there is no document. Fails if any further
    /// document is not empty.
    pub(crate) fn single_document(&self) -> Result<Rc<Node>, Error> {
        if let Some(second) = self.documents.iter().skip(1).find(|node| !node.is_null()) {
            return Err(Error::new(second.line, "expected only one document"));
        }
        let empty =
            || Rc::new(Node { line: 1, content: Content::Scalar(Scalar::Null, String::new()) });
        Ok(self.documents.first().cloned().unwrap_or_else(empty))
    }
}

/// A completely parsed YAML value: a scalar, a list or an object. `size` is its total size, and
/// `height` is the number of nested levels in it. Both include everything that its aliases repeat.
#[derive(Clone)]
struct ParsedNodeWithSize {
    node: Rc<Node>,
    size: TreeSize,
    height: usize,
}

/// A list or an object whose end the parser has not reached yet.
struct UnfinishedListOrObject {
    line: usize,
    is_list: bool,
    anchor: Option<usize>,
    /// The total size of all parsed YAML values when this list or object began. It is needed to
    /// compute the size of this list or object at its end.
    size_before: TreeSize,
    height: usize,
    /// The items of a list, or the alternating keys and values of an object.
    children: Vec<ChildNode>,
}

struct ChildNode {
    node: Rc<Node>,
    /// The line of this list item, key or value in the YAML text. For an alias (`*name`), this is
    /// the line of the alias, not the line of the repeated value.
    line: usize,
    is_merge_key: bool,
}

#[derive(Default)]
struct TreeBuilder {
    tree: ParsedYaml,
    open_collections: Vec<UnfinishedListOrObject>,
    /// Maps the name of each anchor to the index of its latest node in `anchored_nodes`.
    anchors: HashMap<String, usize>,
    /// The YAML values that are labelled with an anchor (`&name`), so that an alias can repeat
    /// them. An entry is `None` until its value has been parsed to the end.
    anchored_nodes: Vec<Option<ParsedNodeWithSize>>,
    size: TreeSize,
    limit: TreeSize,
    dialect: Dialect,
    is_masked: bool,
}

impl TreeBuilder {
    fn handle_event(&mut self, Event { kind, anchor, tag, line }: Event) -> Result<(), Error> {
        let anchor = anchor.map(|name| {
            self.anchors.insert(name, self.anchored_nodes.len());
            self.anchored_nodes.push(None);
            self.anchored_nodes.len() - 1
        });
        let mut size = TreeSize { nodes: 1, text_bytes: tag.as_ref().map_or(0, String::len) };
        match kind {
            EventKind::Document => self.anchors = HashMap::new(),
            EventKind::List | EventKind::Object => {
                let is_list = matches!(kind, EventKind::List);
                let before = self.size;
                self.add_size_and_check_document_limits(line, size, 1)?;
                self.open_collections.push(UnfinishedListOrObject {
                    line,
                    is_list,
                    anchor,
                    size_before: before,
                    height: 1,
                    children: Vec::new(),
                });
            }
            EventKind::End => self.close_collection()?,
            EventKind::Alias(name) => {
                let built = self.resolve_alias(&name, line)?;
                self.add_size_and_check_document_limits(line, built.size, built.height)?;
                self.add_to_parent(built, None, line, false);
            }
            EventKind::Scalar { mut text, plain, double_quoted } => {
                if self.is_masked {
                    text = mask::remove_libyaml_workaround_chars(&text, double_quoted);
                }
                let is_merge_key =
                    text == "<<" && is_unquoted_or_tagged_as_merge(plain, tag.as_deref());
                let scalar = match tag {
                    Some(tag) => Scalar::parse_with_yaml_type_tag(&mut text, &tag, line)?,
                    None if self.dialect == Dialect::Yaml12 && is_string_in_yaml_1_2(&text) => {
                        Scalar::Text
                    }
                    None if self.dialect == Dialect::Kustomize
                        && self.kustomize_reads_value_as_string(&text) =>
                    {
                        Scalar::Text
                    }
                    None if plain => Scalar::of(&text),
                    None => Scalar::Text,
                };
                // Count the text only after decoding, because a decoded `!!binary` value can be
                // longer than its source.
                size.text_bytes += text.len();
                self.add_size_and_check_document_limits(line, size, 0)?;
                let node = Rc::new(Node { line, content: Content::Scalar(scalar, text) });
                self.add_to_parent(
                    ParsedNodeWithSize { node, size, height: 0 },
                    anchor,
                    line,
                    is_merge_key,
                );
            }
        }
        Ok(())
    }

    /// Returns true if Kustomize treats the next scalar as a string, regardless of its usual type.
    /// `text` is the scalar as it is written.
    fn kustomize_reads_value_as_string(&self, text: &str) -> bool {
        let is_in_field = |open: &UnfinishedListOrObject, key: &str| {
            let last = open.children.last().map(|child| &child.node.content);
            matches!(last, Some(Content::Scalar(_, text)) if text == key)
        };
        match (Scalar::of(text), &self.open_collections[..]) {
            (Scalar::Null, _) => false,
            (_, [root, inner, _])
                if is_in_field(root, "metadata")
                    && (is_in_field(inner, "annotations") || is_in_field(inner, "labels")) =>
            {
                true
            }
            (Scalar::Bool(_), _) => is_string_in_yaml_1_2(text),
            _ => false,
        }
    }

    /// Adds the `size` of one YAML value to the total size of everything parsed so far. Fails if
    /// that total is too large, or if the value would make the document too deeply nested.
    fn add_size_and_check_document_limits(
        &mut self,
        line: usize,
        size: TreeSize,
        height: usize,
    ) -> Result<(), Error> {
        self.size.nodes += size.nodes;
        self.size.text_bytes += size.text_bytes;
        let TreeSize { nodes, text_bytes: text } = self.limit;
        let why = if self.open_collections.len() + height > MAX_DEPTH {
            format!("document is nested deeper than {MAX_DEPTH} levels")
        } else if self.size.nodes > nodes || self.size.text_bytes > text {
            format!("document has more than {nodes} values or {text} bytes of text")
        } else {
            return Ok(());
        };
        Err(Error::new(line, why))
    }

    fn resolve_alias(&self, name: &str, line: usize) -> Result<ParsedNodeWithSize, Error> {
        let unknown = || Error::new(line, format!("unknown anchor '{name:.100}' referenced"));
        let cyclic = || Error::new(line, format!("anchor '{name:.100}' value contains itself"));
        let index = *self.anchors.get(name).ok_or_else(unknown)?;
        // An alias (`*name`) repeats the value that is labelled `&name`. If that value has not been
        // parsed to its end yet, the alias is inside it, so the value would contain itself.
        self.anchored_nodes[index].clone().ok_or_else(cyclic)
    }

    /// Adds a completed node to the innermost open list or object. A node without a parent becomes
    /// a document.
    fn add_to_parent(
        &mut self,
        built: ParsedNodeWithSize,
        anchor: Option<usize>,
        line: usize,
        is_merge_key: bool,
    ) {
        if let Some(index) = anchor {
            self.anchored_nodes[index] = Some(built.clone());
        }
        let Some(parent) = self.open_collections.last_mut() else {
            return self.tree.documents.push(built.node);
        };
        parent.height = parent.height.max(built.height + 1);
        parent.children.push(ChildNode { node: built.node, line, is_merge_key });
    }

    fn close_collection(&mut self) -> Result<(), Error> {
        let Some(UnfinishedListOrObject {
            line,
            is_list,
            anchor,
            size_before: before,
            height,
            children,
        }) = self.open_collections.pop()
        else {
            return Ok(());
        };
        let content = if is_list {
            Content::List(children.into_iter().map(|child| child.node).collect())
        } else {
            Content::Object(self.build_object_entries(&children)?)
        };
        let size = TreeSize {
            nodes: self.size.nodes - before.nodes,
            text_bytes: self.size.text_bytes - before.text_bytes,
        };
        let node = Rc::new(Node { line, content });
        self.add_to_parent(ParsedNodeWithSize { node, size, height }, anchor, line, false);
        Ok(())
    }

    /// Builds the entries of an object from its alternating keys and values.
    ///
    /// A merge key (`<<`) inserts its entries at its own position, so they override the keys before
    /// it. This differs from the YAML specification. For Kustomize, merges are moved to the front,
    /// so that they never override the object's own keys.
    fn build_object_entries(
        &mut self,
        children: &[ChildNode],
    ) -> Result<Vec<(String, Rc<Node>)>, Error> {
        let mut entries = Vec::new();
        let mut lines = Vec::new();
        let mut pairs: Vec<&[ChildNode; 2]> = children.as_chunks().0.iter().collect();
        if self.dialect == Dialect::Kustomize {
            pairs.sort_by_key(|[key, _]| !key.is_merge_key);
        }
        let mut explicit_keys = HashSet::new();
        let mut repeated_keys = Vec::new();
        for [key, value] in pairs {
            if key.is_merge_key {
                let why = "map merge requires map or sequence of maps as the value";
                let merged =
                    entries_to_merge(&value.node).ok_or_else(|| Error::new(value.line, why))?;
                // The merge key `<<` copies the entries of other objects into this object. Count
                // these copies towards the document's size limit, because nested merges could
                // otherwise multiply them without end.
                let text = merged.iter().map(|(key, _)| key.len()).sum();
                self.add_size_and_check_document_limits(
                    value.line,
                    TreeSize { nodes: merged.len(), text_bytes: text },
                    0,
                )?;
                lines.extend(merged.iter().map(|(_, value)| value.line));
                entries.extend(merged);
                continue;
            }
            let name = match &key.node.content {
                Content::Scalar(_, text) if self.dialect != Dialect::Kubernetes => {
                    Some(text.clone())
                }
                Content::Scalar(scalar, text) => scalar.to_json_key(text),
                _ => None,
            };
            let name = name.ok_or_else(|| {
                Error::new(key.line, "a key must be a text, not a list, an object or null")
            })?;
            if !explicit_keys.insert(name.clone()) {
                repeated_keys.push((key.line, name.clone()));
            }
            lines.push(value.line);
            entries.push((name, Rc::clone(&value.node)));
        }
        self.report_repeated_keys(&repeated_keys)?;
        let mut seen = HashSet::new();
        for ((key, _), line) in entries.iter().zip(lines) {
            if !seen.insert(key) && self.tree.duplicates.len() < MAX_DUPLICATES {
                self.tree
                    .duplicates
                    .push(Error::new(line, format!("key {key:?} already set in map")));
            }
        }
        Ok(entries)
    }

    /// Records the first of the keys that an object repeats, which are given with their lines. For
    /// Kustomize, a repeated key is an error.
    fn report_repeated_keys(&mut self, keys: &[(usize, String)]) -> Result<(), Error> {
        let Some((line, key)) = keys.first() else { return Ok(()) };
        if self.dialect == Dialect::Kustomize {
            let why = format!("key {key:?} is repeated; remove one, or put --- between objects");
            return Err(Error::new(*line, why));
        }
        let is_document = self.open_collections.is_empty();
        let error = if is_document && keys.iter().any(|(_, key)| key == "kind") {
            missing_separator_error(*line, key)
        } else {
            repeated_key_error(*line, key)
        };
        self.tree.first_repeated_key.get_or_insert(error);
        Ok(())
    }

    /// Adds a hint to a syntax error that has no hint yet. The hint says where the innermost open
    /// list or object begins.
    fn add_enclosing_list_or_object_hint(&self, mut error: Error) -> Error {
        if let Some(open) = self.open_collections.last()
            && error.column.is_some()
        {
            let kind = if open.is_list { "list" } else { "object" };
            error
                .hint
                .get_or_insert_with(|| format!("in the {kind} that begins at line {}", open.line));
        }
        error
    }
}

/// Returns true if the scalar `<<` counts as the merge key with this style and tag. `plain` means
/// that the scalar has no quotes.
fn is_unquoted_or_tagged_as_merge(plain: bool, tag: Option<&str>) -> bool {
    tag.map_or(plain, |tag| tag == "!" || tag.strip_prefix(STANDARD_TAG_PREFIX) == Some("merge"))
}

/// Returns the entries that the value of a merge key (`<<`) inserts. If several objects have the
/// same key, the first object wins. Returns `None` unless the value is an object or a list of
/// objects.
fn entries_to_merge(value: &Rc<Node>) -> Option<Vec<(String, Rc<Node>)>> {
    let objects = match &value.content {
        Content::List(objects) => objects.as_slice(),
        _ => std::slice::from_ref(value),
    };
    let mut merged = Vec::new();
    for object in objects.iter().rev() {
        let Content::Object(entries) = &object.content else { return None };
        merged.extend_from_slice(entries);
    }
    Some(merged)
}
