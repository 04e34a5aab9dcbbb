//! Builds nodes from events: resolves aliases and merge keys, and applies the limits.
//!
//! A short text can expand to a huge value: an alias repeats its anchor's node, and aliases of
//! aliases multiply. So each alias counts with the whole size of its node.
//!
//! For each token the parser checks every open collection, so its time grows with the square
//! of the depth. Only the parser knows which brackets are text, so the limits are applied to
//! its events as they come.

use std::collections::{HashMap, HashSet};
use std::rc::Rc;

use crate::events::{self, Event, EventKind};
use crate::scalar::{STANDARD_TAG_PREFIX, is_string_in_yaml_1_2};
use crate::{Content, Error, Node, Scalar, mask};

/// Greatest depth, with aliases expanded.
const MAX_DEPTH: usize = 128;

/// Greatest number of reported duplicate keys.
pub(crate) const MAX_DUPLICATES: usize = 100;

/// A number of nodes, and of bytes in their scalars and tags.
#[derive(Clone, Copy, Default)]
pub(crate) struct TreeSize {
    pub(crate) nodes: usize,
    pub(crate) text_bytes: usize,
}

impl TreeSize {
    /// The limit for a user's own file, which only aliases of aliases reach.
    pub(crate) fn limit_for_file(text: &str) -> Self {
        Self { nodes: 2 * text.len() + 1_000_000, text_bytes: 2 * text.len() + (256 << 20) }
    }
}

/// The documents of a text.
#[derive(Default)]
pub(crate) struct Tree {
    pub(crate) documents: Vec<Rc<Node>>,
    /// Keys that an object has more than once, also by a merge.
    pub(crate) duplicates: Vec<Error>,
}

/// The rules by which keys and scalars are read.
#[derive(Clone, Copy, Default, PartialEq)]
pub(crate) enum Dialect {
    #[default]
    Kubernetes,
    /// A key stays as it is written, and a merge overrides none. `yes` and annotations are text.
    Kustomize,
    /// A key stays as it is written. Words and numbers that only YAML 1.1 knows are text.
    Yaml12,
}

impl Tree {
    pub(crate) fn parse(text: &str, limit: TreeSize) -> Result<Self, Error> {
        Self::parse_in_dialect(text, limit, Dialect::Kubernetes)
    }

    pub(crate) fn parse_in_dialect(
        text: &str,
        limit: TreeSize,
        dialect: Dialect,
    ) -> Result<Self, Error> {
        let builder =
            |is_masked| TreeBuilder { limit, dialect, is_masked, ..TreeBuilder::default() };
        Self::build_from_events(text, builder(false)).or_else(|error| {
            // These two errors may come from syntax that only Kubernetes' parser accepts.
            let masking_may_help =
                matches!(&*error.why, "found unexpected ':'" | "found unknown escape character");
            if masking_may_help && let Some(masked) = mask::insert_markers(text) {
                return Self::build_from_events(&masked, builder(true));
            }
            Err(error)
        })
    }

    fn build_from_events(text: &str, mut builder: TreeBuilder) -> Result<Self, Error> {
        match events::for_each_event(text, |event| builder.handle_event(event)) {
            Ok(()) => Ok(builder.tree),
            Err(error) => Err(builder.add_open_collection_hint(error)),
        }
    }

    /// The first document, if all others are empty.
    pub(crate) fn single_document(&self) -> Result<Rc<Node>, Error> {
        if let Some(second) = self.documents.iter().skip(1).find(|node| !node.is_null()) {
            return Err(Error::new(second.line, "expected only one document"));
        }
        let empty =
            || Rc::new(Node { line: 1, content: Content::Scalar(Scalar::Null, String::new()) });
        Ok(self.documents.first().cloned().unwrap_or_else(empty))
    }
}

/// A complete node, with its measures when its aliases are expanded.
#[derive(Clone)]
struct CompletedNode {
    node: Rc<Node>,
    size: TreeSize,
    height: usize,
}

/// A list or an object whose end is still to come.
struct OpenCollection {
    line: usize,
    is_list: bool,
    anchor: Option<usize>,
    /// The size of all before it.
    size_before: TreeSize,
    height: usize,
    /// Items, or keys and values in turn.
    children: Vec<ChildNode>,
}

struct ChildNode {
    node: Rc<Node>,
    /// For an alias its own line, and not that of its anchor.
    line: usize,
    is_merge_key: bool,
}

#[derive(Default)]
struct TreeBuilder {
    tree: Tree,
    open_collections: Vec<OpenCollection>,
    /// For each anchor's name, the latest index in `anchored`.
    anchors: HashMap<String, usize>,
    /// Nodes with an anchor; `None` while they are open.
    anchored_nodes: Vec<Option<CompletedNode>>,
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
                self.count_against_limits(line, size, 1)?;
                self.open_collections.push(OpenCollection {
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
                self.count_against_limits(line, built.size, built.height)?;
                self.add_to_parent(built, None, line, false);
            }
            EventKind::Scalar { mut text, plain, double_quoted } => {
                if self.is_masked {
                    text = mask::remove_markers(&text, double_quoted);
                }
                let is_merge_key = text == "<<" && has_merge_key_style(plain, tag.as_deref());
                let scalar = match tag {
                    Some(tag) => Scalar::from_tagged_text(&mut text, &tag, line)?,
                    None if self.dialect == Dialect::Yaml12 && is_string_in_yaml_1_2(&text) => {
                        Scalar::Text
                    }
                    None if self.dialect == Dialect::Kustomize
                        && self.is_string_for_kustomize(&text) =>
                    {
                        Scalar::Text
                    }
                    None if plain => Scalar::of(&text),
                    None => Scalar::Text,
                };
                // Decoded `!!binary` can be longer than its source.
                size.text_bytes += text.len();
                self.count_against_limits(line, size, 0)?;
                let node = Rc::new(Node { line, content: Content::Scalar(scalar, text) });
                self.add_to_parent(
                    CompletedNode { node, size, height: 0 },
                    anchor,
                    line,
                    is_merge_key,
                );
            }
        }
        Ok(())
    }

    /// Whether Kustomize keeps the next scalar as it is written.
    fn is_string_for_kustomize(&self, text: &str) -> bool {
        let is_in_field = |open: &OpenCollection, key: &str| {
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

    /// Counts a node against the limits.
    fn count_against_limits(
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

    fn resolve_alias(&self, name: &str, line: usize) -> Result<CompletedNode, Error> {
        let unknown = || Error::new(line, format!("unknown anchor '{name:.100}' referenced"));
        let cyclic = || Error::new(line, format!("anchor '{name:.100}' value contains itself"));
        let index = *self.anchors.get(name).ok_or_else(unknown)?;
        // If the anchor's node is not complete yet, the alias is inside that node.
        self.anchored_nodes[index].clone().ok_or_else(cyclic)
    }

    /// Gives a complete node to its parent.
    fn add_to_parent(
        &mut self,
        built: CompletedNode,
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
        let Some(OpenCollection { line, is_list, anchor, size_before: before, height, children }) =
            self.open_collections.pop()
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
        self.add_to_parent(CompletedNode { node, size, height }, anchor, line, false);
        Ok(())
    }

    /// The entries of an object. A merge inserts its entries where it stands, so it overrides
    /// the keys before it, unlike in the specification.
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
        for [key, value] in pairs {
            if key.is_merge_key {
                let why = "map merge requires map or sequence of maps as the value";
                let merged =
                    entries_to_merge(&value.node).ok_or_else(|| Error::new(value.line, why))?;
                // The copies count too, or merges within merges would multiply them.
                let text = merged.iter().map(|(key, _)| key.len()).sum();
                self.count_against_limits(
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
            let name = name.ok_or_else(|| Error::new(key.line, "a key must be a text"))?;
            if self.dialect == Dialect::Kustomize && !explicit_keys.insert(name.clone()) {
                let why =
                    format!("key {name:?} is repeated; remove one, or put --- between objects");
                return Err(Error::new(key.line, why));
            }
            lines.push(value.line);
            entries.push((name, Rc::clone(&value.node)));
        }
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

    /// Names the open collection for an error of the parser that has no other hint.
    fn add_open_collection_hint(&self, mut error: Error) -> Error {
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

/// Whether `<<` in this form is the merge key.
fn has_merge_key_style(plain: bool, tag: Option<&str>) -> bool {
    tag.map_or(plain, |tag| tag == "!" || tag.strip_prefix(STANDARD_TAG_PREFIX) == Some("merge"))
}

/// The entries that the value of a merge key inserts. Of several objects the first one wins.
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
