//! Relates a parsed object to the YAML text in which it is written. It finds the line of each
//! field, and explains mistakes in the fields' values.

use std::rc::Rc;

use serde_json::Value;

use super::{UNRENDERED_TEMPLATE, characters, lines, normalize_line_breaks};
use crate::yaml::tree::{Dialect, ParsedYaml, TreeSize};
use crate::yaml::{Content, Error, Node, Scalar};

const TEXT: &str = "text";
const NUMBER: &str = "a number";
const BOOLEAN: &str = "a boolean";
const LIST: &str = "a list";
const MAPPING: &str = "a mapping";
const NUMBER_OR_TEXT: &str = "a number or text";

/// Maps the prefix of a Go or OpenAPI type name to the description that messages use. The first
/// matching prefix applies.
const TYPE_DESCRIPTIONS: [(&str, &str); 14] = [
    ("string", TEXT),
    ("[]uint8", TEXT),
    ("resource.Quantity", TEXT),
    ("v1.Time", TEXT),
    ("intstr.", NUMBER_OR_TEXT),
    ("int", NUMBER),
    ("float", NUMBER),
    ("number", NUMBER),
    ("bool", BOOLEAN),
    ("[]", LIST),
    ("array", LIST),
    ("map[", MAPPING),
    ("object", MAPPING),
    ("v", MAPPING),
];

/// The list fields that identify a kustomization without a `kind`. Such a file has at least one of
/// these fields.
const KUSTOMIZE_LISTS: [&str; 6] =
    ["resources", "bases", "components", "patches", "configMapGenerator", "secretGenerator"];

/// An object together with its YAML text, so that errors can refer to lines. In the methods, a
/// field's `path` has the form `spec.containers[0].image` or `data[key]`.
#[derive(Debug)]
pub struct Written {
    /// All lines of the text. The text is split only once and shared, because each object in it may
    /// need an explanation.
    lines: Rc<[String]>,
    node: Rc<Node>,
    last_line: usize,
}

impl Written {
    /// Returns the objects of each non-empty document in `text`. The objects are the items if the
    /// document is a `List`, and otherwise the document itself.
    pub fn all(text: &str, dialect: Dialect) -> Vec<Vec<Self>> {
        let text = normalize_line_breaks(text);
        let lines: Rc<[String]> = text.lines().map(String::from).collect();
        let tree = ParsedYaml::parse_with_yaml_dialect(
            &text,
            TreeSize::size_limit_for_user_file(&text),
            dialect,
        )
        .unwrap_or_default();
        let documents = tree.documents.iter().filter(|node| !node.is_null());
        let written = |node: &Rc<Node>| Self {
            lines: Rc::clone(&lines),
            node: Rc::clone(node),
            last_line: usize::MAX,
        };
        let mut objects_by_document: Vec<Vec<Self>> = documents
            .map(|node| flatten_list_items(node).into_iter().map(written).collect())
            .collect();
        let mut next_line = usize::MAX;
        for object in objects_by_document.iter_mut().flatten().rev() {
            object.last_line = next_line - 1;
            next_line = object.node.line;
        }
        objects_by_document
    }

    /// Returns the first object in `text`, or `None` if the text is empty or cannot be parsed.
    pub fn first(text: &str) -> Option<Self> {
        Self::all(text, Dialect::Kubernetes).into_iter().flatten().next()
    }

    /// Returns the parsed object as a JSON value, or null if it cannot be converted.
    pub fn value(&self) -> Value {
        self.node.to_value().unwrap_or_default()
    }

    /// Returns the line number of the field at `path`. If the field is missing, returns the line on
    /// which the object begins.
    pub fn line(&self, path: &str) -> usize {
        self.find_node_and_line(path).map_or(self.node.line, |(_, line)| line)
    }

    /// Creates an error with the message `why`. The error points at the [`line`](Self::line) of the
    /// field `path` in the YAML text.
    pub fn at(&self, path: &str, why: &str) -> Error {
        Error::new(self.line(path), why)
    }

    /// Looks for a typing or pasting mistake that may have made Skiff misread this object, whatever
    /// error followed. It looks for:
    /// - broken YAML syntax, such as a missing space after a colon,
    /// - a file that is meant for another tool, such as Docker Compose,
    /// - invisible or typographic characters and unrendered templates in the object's `apiVersion`,
    ///   `kind`, name and namespace.
    pub fn misread(&self) -> Option<Error> {
        let identifying_paths =
            ["", "apiVersion", "kind", "metadata", "metadata.name", "metadata.namespace"];
        lines::first_yaml_syntax_mistake(&self.lines, self.node.line..=self.last_line)
            .or_else(|| {
                detect_non_manifest_file(&self.value()).map(|(path, why)| self.at(path, why))
            })
            .or_else(|| identifying_paths.into_iter().find_map(|path| self.in_field(path)))
    }

    /// Returns an explanation if the document is not an object, or lacks `apiVersion` or `kind`.
    pub fn incomplete(&self) -> Option<Error> {
        let Content::Object(entries) = &self.node.content else {
            let found = describe_node_type(&self.node);
            let why = format!("expected an object with apiVersion and kind, found {found}");
            return Some(self.at("", &why));
        };
        let value = self.value();
        let is_missing = |field: &&str| value[*field].as_str().is_none_or(str::is_empty);
        let field = ["kind", "apiVersion"].into_iter().find(is_missing)?;
        let mut keys = entries.iter().map(|(key, _)| key.as_str());
        Some(match keys.find(|key| *key != field && key.eq_ignore_ascii_case(field)) {
            Some(key) => {
                self.at(key, &format!("the object has no {field}; write {key} as {field}"))
            }
            None => {
                let remedy =
                    "a manifest begins with lines such as `apiVersion: v1` and `kind: Pod`";
                self.at(field, &format!("the object has no {field}; {remedy}"))
            }
        })
    }

    /// Checks the rejected field at `path` for an invisible or typographic character, or an
    /// unrendered template. For a scalar, it checks the value. For a mapping, it checks the keys.
    pub fn in_field(&self, path: &str) -> Option<Error> {
        let (node, line) = self.find_node_and_line(path)?;
        match &node.content {
            Content::Scalar(_, text) if !path.is_empty() => {
                find_mistake_in_scalar(line, path, text)
            }
            Content::Object(entries) => entries.iter().find_map(|(key, value)| {
                find_mistake_in_scalar(self.key_line(node, key, value), "a key", key)
            }),
            _ => None,
        }
    }

    /// Like [`Self::in_field`], but checks the keys and values of all mappings that have one of the
    /// `names`, at any depth.
    pub fn in_mappings(&self, names: &[&str]) -> Option<Error> {
        find_mistake_in_mappings(&self.node, names, false)
    }

    /// Explains why the field at `path` does not have the type `wanted`, which is a Go or OpenAPI
    /// type name. Returns `None` if no explanation is found.
    pub fn wrong_type(&self, path: &str, wanted: &str) -> Option<Error> {
        let (node, line) = self.find_node_and_line(path)?;
        let (_, wanted) =
            TYPE_DESCRIPTIONS.into_iter().find(|(start, _)| wanted.starts_with(start))?;
        let actual = describe_node_type(node);
        let text = scalar_text(node);
        let unquoted = describe_scalar_type(Scalar::of(text));
        let remedy = match (wanted, actual, unquoted) {
            _ if wanted == actual => return None,
            (NUMBER | NUMBER_OR_TEXT, TEXT, NUMBER) | (BOOLEAN, TEXT, BOOLEAN) => {
                let why = format!("{path} must be {unquoted}, but is quoted; remove the quotes");
                return Some(Error::new(line, why));
            }
            (NUMBER_OR_TEXT, ..) => return None,
            (NUMBER | BOOLEAN, ..) => match characters::first_confusable_character(text) {
                Some((_, letter)) => format!(
                    "it has {}, so delete that character",
                    characters::describe_confusable_character(letter)
                ),
                None if text.contains("{{") => return Some(Error::new(line, UNRENDERED_TEMPLATE)),
                None if wanted == NUMBER => "write only digits".into(),
                None => "write true or false".into(),
            },
            (TEXT, MAPPING, _) if self.in_field(path).is_some() => return self.in_field(path),
            (TEXT, NUMBER | BOOLEAN, _) => "put the value in quotes".into(),
            (TEXT, ..) => "if it is meant as text, put the value in quotes".into(),
            (LIST, ..) => "begin each item with a hyphen and a space".into(),
            _ => "write its entries as indented lines of `key: value`".into(),
        };
        Some(Error::new(
            line,
            format!("{path} must be {wanted}, but is read as {actual}; {remedy}"),
        ))
    }

    /// Returns the error for a field that does not exist in the object's type.
    pub fn unknown_field(&self, path: &str) -> Error {
        let line = self.line(path);
        let why = format!("{path} is an unknown field; check its spelling and its indentation");
        find_mistake_in_scalar(line, "a key", path).unwrap_or_else(|| Error::new(line, why))
    }

    fn find_node_and_line(&self, mut path: &str) -> Option<(&Node, usize)> {
        let mut node = &*self.node;
        let mut line = self.node.line;
        while !path.is_empty() {
            let (key, child, rest) = follow_path_segment(node, path)?;
            line = self.key_line(node, key, child);
            node = child;
            path = rest;
        }
        Some((node, line))
    }

    /// Returns the line of `key` by searching the text. A node stores only its own line, and a
    /// mapping or a list may begin on a line below its key.
    fn key_line(&self, parent: &Node, key: &str, value: &Node) -> usize {
        if key.is_empty() || matches!(value.content, Content::Scalar(..)) {
            return value.line;
        }
        let key = format!("{key}:");
        let has_key = |line_number: &usize| {
            self.lines.get(line_number - 1).is_some_and(|line| line.contains(&key))
        };
        (parent.line..=value.line).rfind(has_key).unwrap_or(value.line)
    }
}

/// Returns the items if the node is a Kubernetes `List`, and otherwise the node itself.
fn flatten_list_items(node: &Rc<Node>) -> Vec<&Rc<Node>> {
    let field = |name: &str| follow_path_segment(node, name).map(|(_, value, _)| value);
    let is_list = field("kind").is_some_and(|kind| scalar_text(kind).ends_with("List"));
    match field("items").map(|items| &items.content) {
        Some(Content::List(items)) if is_list => {
            items.iter().flat_map(flatten_list_items).collect()
        }
        _ => vec![node],
    }
}

/// Follows the first segment of `path` from `node`. Returns the key, the child node and the rest of
/// the path. A key may contain dots, so the longest matching key is chosen.
fn follow_path_segment<'n, 'p>(
    node: &'n Node,
    path: &'p str,
) -> Option<(&'n str, &'n Node, &'p str)> {
    let (path, end) = match path.strip_prefix('[') {
        Some(inner) => (inner, "]"),
        None => (path.strip_prefix('.').unwrap_or(path), ""),
    };
    match &node.content {
        Content::Scalar(..) => None,
        Content::List(items) => {
            let (index, rest) = path.split_once(']')?;
            Some(("", &**items.get(index.parse::<usize>().ok()?)?, rest))
        }
        Content::Object(entries) => {
            let matching = entries.iter().filter_map(|(key, child)| {
                let rest = path.strip_prefix(key.as_str())?.strip_prefix(end)?;
                let is_whole = rest.is_empty() || rest.starts_with(['.', '[']);
                is_whole.then_some((key.as_str(), &**child, rest))
            });
            matching.max_by_key(|(key, ..)| key.len())
        }
    }
}

/// Recognizes a file that is not a manifest, such as a Docker Compose file. Returns the path of the
/// field that reveals the file's type, and advice for the user.
fn detect_non_manifest_file(file: &Value) -> Option<(&'static str, &'static str)> {
    let has = |field: &str| !file[field].is_null();
    let is_kustomize = match file["apiVersion"].as_str() {
        Some(version) => version.starts_with("kustomize.config.k8s.io/"),
        None if has("kind") => file["kind"] == "Kustomization",
        None => KUSTOMIZE_LISTS.iter().any(|field| file[*field].is_array()),
    };
    let mut services = file["services"].as_object().into_iter().flatten();
    let is_compose =
        services.any(|(_, service)| service["image"].is_string() || !service["build"].is_null());
    Some(if is_kustomize {
        ("kind", "this is a kustomization, not a manifest; give its directory to -k instead of -f")
    } else if has("kind") {
        return None;
    } else if is_compose {
        let why = "this is a Docker Compose file, not a Kubernetes manifest; write a Deployment \
            and a Service for each of its services, as docs/start/first-lesson.md shows";
        ("services", why)
    } else if has("name") && has("version") {
        let why = "this is the Chart.yaml of a Helm chart, not a manifest; run `helm install NAME \
            DIRECTORY`, or pipe `helm template DIRECTORY` into `-f -`";
        ("", why)
    } else if has("404") {
        ("", "this is the error message of a failed download; check the URL, and download it again")
    } else {
        return None;
    })
}

fn find_mistake_in_mappings(
    node: &Node,
    names: &[&str],
    is_selected_mapping: bool,
) -> Option<Error> {
    match &node.content {
        Content::Scalar(..) => None,
        Content::List(items) => {
            items.iter().find_map(|item| find_mistake_in_mappings(item, names, false))
        }
        Content::Object(entries) => entries.iter().find_map(|(key, value)| match &value.content {
            Content::Scalar(_, text) if is_selected_mapping => {
                find_mistake_in_scalar(value.line, "a key", key)
                    .or_else(|| find_mistake_in_scalar(value.line, key, text))
            }
            _ => find_mistake_in_mappings(value, names, names.contains(&key.as_str())),
        }),
    }
}

/// Checks a scalar for an unrendered template, or an invisible or typographic character. A text
/// with several lines is not checked. Such a text is prose or a file, so any character in it may be
/// intentional.
fn find_mistake_in_scalar(line: usize, name: &str, text: &str) -> Option<Error> {
    if text.contains('\n') {
        return None;
    }
    if text.contains("{{") {
        return Some(Error::new(line, UNRENDERED_TEMPLATE));
    }
    let (_, letter) = characters::first_confusable_character(text)?;
    let why = format!(
        "{name} has {}; {}",
        characters::describe_confusable_character(letter),
        characters::fix_for_confusable_character(letter)
    );
    Some(Error::new(line, why))
}

fn scalar_text(node: &Node) -> &str {
    match &node.content {
        Content::Scalar(_, text) => text,
        _ => "",
    }
}

fn describe_node_type(node: &Node) -> &'static str {
    match &node.content {
        Content::Scalar(scalar, _) => describe_scalar_type(*scalar),
        Content::List(_) => LIST,
        Content::Object(_) => MAPPING,
    }
}

fn describe_scalar_type(scalar: Scalar) -> &'static str {
    match scalar {
        Scalar::Null => "null",
        Scalar::Bool(_) => BOOLEAN,
        Scalar::Int(_) | Scalar::Float(_) => NUMBER,
        Scalar::Text => TEXT,
    }
}
