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

use crate::events::{self, Event, Kind};
use crate::scalar::{STANDARD_TAG, is_text_in_1_2};
use crate::{Content, Error, Node, Scalar, mask};

/// Greatest depth, with aliases expanded.
const DEPTH: usize = 128;

/// Greatest number of reported duplicate keys.
pub(crate) const MAX_DUPLICATES: usize = 100;

/// A number of nodes, and of bytes in their scalars and tags.
#[derive(Clone, Copy, Default)]
pub(crate) struct Size {
    pub(crate) nodes: usize,
    pub(crate) text: usize,
}

impl Size {
    /// The limit for a user's own file, which only aliases of aliases reach.
    pub(crate) fn for_file(text: &str) -> Self {
        Self { nodes: 2 * text.len() + 1_000_000, text: 2 * text.len() + (256 << 20) }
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
    pub(crate) fn parse(text: &str, limit: Size) -> Result<Self, Error> {
        Self::parse_with(text, limit, Dialect::Kubernetes)
    }

    pub(crate) fn parse_with(text: &str, limit: Size, dialect: Dialect) -> Result<Self, Error> {
        let builder = |is_masked| Builder { limit, dialect, is_masked, ..Builder::default() };
        Self::build(text, builder(false)).or_else(|error| {
            let may_help =
                matches!(&*error.why, "found unexpected ':'" | "found unknown escape character");
            match may_help.then(|| mask::apply(text)).flatten() {
                Some(masked) => Self::build(&masked, builder(true)),
                None => Err(error),
            }
        })
    }

    fn build(text: &str, mut builder: Builder) -> Result<Self, Error> {
        match events::read(text, |event| builder.push(event)) {
            Ok(()) => Ok(builder.tree),
            Err(error) => Err(builder.explain(error)),
        }
    }

    /// The first document, if all others are empty.
    pub(crate) fn only(&self) -> Result<Rc<Node>, Error> {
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
struct Built {
    node: Rc<Node>,
    size: Size,
    height: usize,
}

/// A list or an object whose end is still to come.
struct Open {
    line: usize,
    is_list: bool,
    anchor: Option<usize>,
    /// The size of all before it.
    before: Size,
    height: usize,
    /// Items, or keys and values in turn.
    children: Vec<Child>,
}

struct Child {
    node: Rc<Node>,
    /// For an alias its own line, and not that of its anchor.
    line: usize,
    is_merge_key: bool,
}

#[derive(Default)]
struct Builder {
    tree: Tree,
    open: Vec<Open>,
    /// For each anchor's name, the latest index in `anchored`.
    anchors: HashMap<String, usize>,
    /// Nodes with an anchor; `None` while they are open.
    anchored: Vec<Option<Built>>,
    size: Size,
    limit: Size,
    dialect: Dialect,
    is_masked: bool,
}

impl Builder {
    fn push(&mut self, Event { kind, anchor, tag, line }: Event) -> Result<(), Error> {
        let anchor = anchor.map(|name| {
            self.anchors.insert(name, self.anchored.len());
            self.anchored.push(None);
            self.anchored.len() - 1
        });
        let mut size = Size { nodes: 1, text: tag.as_ref().map_or(0, String::len) };
        match kind {
            Kind::Document => self.anchors = HashMap::new(),
            Kind::List | Kind::Object => {
                let is_list = matches!(kind, Kind::List);
                let before = self.size;
                self.count(line, size, 1)?;
                self.open.push(Open {
                    line,
                    is_list,
                    anchor,
                    before,
                    height: 1,
                    children: Vec::new(),
                });
            }
            Kind::End => self.close()?,
            Kind::Alias(name) => {
                let built = self.aliased(&name, line)?;
                self.count(line, built.size, built.height)?;
                self.add(built, None, line, false);
            }
            Kind::Scalar { mut text, plain, double_quoted } => {
                if self.is_masked {
                    text = mask::remove(&text, double_quoted);
                }
                let is_merge_key = text == "<<" && may_merge(plain, tag.as_deref());
                let scalar = match tag {
                    Some(tag) => Scalar::tagged(&mut text, &tag, line)?,
                    None if self.dialect == Dialect::Yaml12 && is_text_in_1_2(&text) => {
                        Scalar::Text
                    }
                    None if self.dialect == Dialect::Kustomize && self.is_kustomize_text(&text) => {
                        Scalar::Text
                    }
                    None if plain => Scalar::of(&text),
                    None => Scalar::Text,
                };
                // Decoded `!!binary` can be longer than its source.
                size.text += text.len();
                self.count(line, size, 0)?;
                let node = Rc::new(Node { line, content: Content::Scalar(scalar, text) });
                self.add(Built { node, size, height: 0 }, anchor, line, is_merge_key);
            }
        }
        Ok(())
    }

    /// Whether Kustomize keeps the next scalar as it is written.
    fn is_kustomize_text(&self, text: &str) -> bool {
        let is_at = |open: &Open, key: &str| {
            let last = open.children.last().map(|child| &child.node.content);
            matches!(last, Some(Content::Scalar(_, text)) if text == key)
        };
        match (Scalar::of(text), &self.open[..]) {
            (Scalar::Null, _) => false,
            (_, [root, inner, _])
                if is_at(root, "metadata")
                    && (is_at(inner, "annotations") || is_at(inner, "labels")) =>
            {
                true
            }
            (Scalar::Bool(_), _) => is_text_in_1_2(text),
            _ => false,
        }
    }

    /// Counts a node against the limits.
    fn count(&mut self, line: usize, size: Size, height: usize) -> Result<(), Error> {
        self.size.nodes += size.nodes;
        self.size.text += size.text;
        let Size { nodes, text } = self.limit;
        let why = if self.open.len() + height > DEPTH {
            format!("document is nested deeper than {DEPTH} levels")
        } else if self.size.nodes > nodes || self.size.text > text {
            format!("document has more than {nodes} values or {text} bytes of text")
        } else {
            return Ok(());
        };
        Err(Error::new(line, why))
    }

    fn aliased(&self, name: &str, line: usize) -> Result<Built, Error> {
        let unknown = || Error::new(line, format!("unknown anchor '{name:.100}' referenced"));
        let cyclic = || Error::new(line, format!("anchor '{name:.100}' value contains itself"));
        self.anchored[*self.anchors.get(name).ok_or_else(unknown)?].clone().ok_or_else(cyclic)
    }

    /// Gives a complete node to its parent.
    fn add(&mut self, built: Built, anchor: Option<usize>, line: usize, is_merge_key: bool) {
        if let Some(at) = anchor {
            self.anchored[at] = Some(built.clone());
        }
        let Some(parent) = self.open.last_mut() else {
            return self.tree.documents.push(built.node);
        };
        parent.height = parent.height.max(built.height + 1);
        parent.children.push(Child { node: built.node, line, is_merge_key });
    }

    fn close(&mut self) -> Result<(), Error> {
        let Some(Open { line, is_list, anchor, before, height, children }) = self.open.pop() else {
            return Ok(());
        };
        let content = if is_list {
            Content::List(children.into_iter().map(|child| child.node).collect())
        } else {
            Content::Object(self.entries(&children)?)
        };
        let size =
            Size { nodes: self.size.nodes - before.nodes, text: self.size.text - before.text };
        self.add(
            Built { node: Rc::new(Node { line, content }), size, height },
            anchor,
            line,
            false,
        );
        Ok(())
    }

    /// The entries of an object. A merge inserts its entries where it stands, so it overrides
    /// the keys before it, unlike in the specification.
    fn entries(&mut self, children: &[Child]) -> Result<Vec<(String, Rc<Node>)>, Error> {
        let mut entries = Vec::new();
        let mut lines = Vec::new();
        let mut pairs: Vec<&[Child; 2]> = children.as_chunks().0.iter().collect();
        if self.dialect == Dialect::Kustomize {
            pairs.sort_by_key(|[key, _]| !key.is_merge_key);
        }
        let mut own = HashSet::new();
        for [key, value] in pairs {
            if key.is_merge_key {
                let why = "map merge requires map or sequence of maps as the value";
                let merged = merged(&value.node).ok_or_else(|| Error::new(value.line, why))?;
                // The copies count too, or merges within merges would multiply them.
                let text = merged.iter().map(|(key, _)| key.len()).sum();
                self.count(value.line, Size { nodes: merged.len(), text }, 0)?;
                lines.extend(merged.iter().map(|(_, value)| value.line));
                entries.extend(merged);
                continue;
            }
            let name = match &key.node.content {
                Content::Scalar(_, text) if self.dialect != Dialect::Kubernetes => {
                    Some(text.clone())
                }
                Content::Scalar(scalar, text) => scalar.to_key(text),
                _ => None,
            };
            let name = name.ok_or_else(|| Error::new(key.line, "a key must be a text"))?;
            if self.dialect == Dialect::Kustomize && !own.insert(name.clone()) {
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
    fn explain(&self, mut error: Error) -> Error {
        if let Some(open) = self.open.last()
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
fn may_merge(plain: bool, tag: Option<&str>) -> bool {
    tag.map_or(plain, |tag| tag == "!" || tag.strip_prefix(STANDARD_TAG) == Some("merge"))
}

/// The entries that the value of a merge key inserts. Of several objects the first one wins.
fn merged(value: &Rc<Node>) -> Option<Vec<(String, Rc<Node>)>> {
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
