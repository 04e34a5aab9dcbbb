//! Templates for bodies: JSON, XML and text.
//!
//! JSON and XML templates are trees whose strings hold variables. Values are escaped as
//! the tree is written, so no input can change its structure.

use std::cell::Cell;

use serde_json::Value;

use crate::message::{Malformed, json_field, json_text, xml};
use crate::table::template::Name;
use crate::table::{ConfigResult, Template, Variable, invalid};

const MAX_RESULT_BYTES: usize = 4 << 20;
const TOO_LARGE: &str = "the template's result is too large";
/// The attribute that repeats an element for each item of a list.
const EACH: &str = "skiff-each";
const PLAIN_XML: &str = "application/xml; charset=utf-8";

pub(crate) enum BodyTemplate {
    Json(Node),
    /// With its content type.
    Xml(Element, &'static str),
    /// With the function that escapes values.
    Text(Template, fn(&str) -> String),
}

pub(crate) enum Node {
    Literal(Value),
    Text(Template),
    List(Vec<Node>),
    Object(Vec<(String, Node)>),
}

pub(crate) struct Element {
    name: String,
    /// The path of the list in the body.
    each: Option<String>,
    attributes: Vec<(String, Template)>,
    children: Vec<Child>,
}

enum Child {
    Text(Template),
    Element(Element),
}

/// The values of variables.
struct Values<'a> {
    /// The body, and then the current item of each list, by path.
    scopes: Vec<(&'a str, &'a Value)>,
    others: &'a dyn Fn(&Name) -> Value,
    /// The bytes left for values, or the reason why there is no result.
    budget: Cell<Result<usize, &'static str>>,
    /// Fails on a field of a body that has none.
    is_strict: bool,
}

impl BodyTemplate {
    pub(super) fn json(value: &Value) -> ConfigResult<Self> {
        Node::parse(value).map(Self::Json)
    }

    pub(super) fn xml(text: &str) -> ConfigResult<Self> {
        let document = xml::parse(text.trim_start()).map_err(|error| error.to_string())?;
        let content_type = match document.root_element().tag_name().namespace() {
            Some("http://schemas.xmlsoap.org/soap/envelope/") => "text/xml; charset=utf-8",
            Some("http://www.w3.org/2003/05/soap-envelope") => {
                "application/soap+xml; charset=utf-8"
            }
            _ => PLAIN_XML,
        };
        Ok(Self::Xml(Element::parse(document.root_element())?, content_type))
    }

    pub(super) fn text(text: &str, content_type: &str) -> ConfigResult<Self> {
        let is = |word: &str| content_type.to_ascii_lowercase().contains(word);
        let escape: fn(&str) -> String = if is("html") || is("xml") {
            xml::escape
        } else if is("urlencoded") {
            |value| form_urlencoded::byte_serialize(value.as_bytes()).collect()
        } else if is("json") {
            |value| {
                let quoted = Value::from(value).to_string();
                quoted[1..quoted.len() - 1].to_owned()
            }
        } else {
            str::to_owned
        };
        Ok(Self::Text(Template::parse(text)?, escape))
    }

    pub(super) fn is_soap(&self) -> bool {
        matches!(self, Self::Xml(_, content_type) if *content_type != PLAIN_XML)
    }

    pub(crate) fn content_type(&self) -> &'static str {
        match self {
            Self::Json(_) => "application/json",
            Self::Xml(_, content_type) => content_type,
            Self::Text(..) => "text/plain; charset=utf-8",
        }
    }

    /// Renders the template from the original body, and `others` for the remaining variables.
    pub(crate) fn render(
        &self,
        body: &Value,
        others: &dyn Fn(&Name) -> Value,
    ) -> Result<String, Malformed> {
        let is_strict =
            !matches!(self, Self::Json(_)) && body.as_str().is_some_and(|text| !text.is_empty());
        let budget = Cell::new(Ok(MAX_RESULT_BYTES));
        let mut values = Values { scopes: vec![("", body)], others, budget, is_strict };
        let text = match self {
            Self::Json(node) => node.fill(&values).to_string(),
            Self::Text(template, escape) => {
                template.render_after(&mut |_, one| escape(&json_text(&values.get(one))))
            }
            Self::Xml(root, _) => {
                let mut text = r#"<?xml version="1.0" encoding="utf-8"?>"#.to_owned();
                root.write(&mut values, &mut text)?;
                if !text.chars().all(xml::can_hold) {
                    return Err("a value has a character that XML cannot hold".into());
                }
                text
            }
        };
        Ok(values.budget.get().map(|_| text)?)
    }
}

impl<'a> Values<'a> {
    fn get(&self, variable: &Name) -> Value {
        let value = match variable {
            _ if self.budget.get().is_err() => return Value::Null,
            Name::Common(Variable::Body(path)) => self.field(path).clone(),
            other => (self.others)(other),
        };
        let spend = |left: usize| left.checked_sub(value.to_string().len()).ok_or(TOO_LARGE);
        self.budget.set(self.budget.get().and_then(spend));
        value
    }

    fn text(&self, template: &Template) -> String {
        template.render_after(&mut |_, variable| json_text(&self.get(variable)))
    }

    fn field(&self, path: &str) -> &'a Value {
        if self.is_strict && !path.is_empty() {
            self.budget.set(Err("the body is not JSON"));
        }
        let found = self.scopes.iter().rev().find_map(|&(list, item)| {
            Some(match path.strip_prefix(list)? {
                "" => item,
                rest if list.is_empty() => json_field(item, rest),
                rest => json_field(item, rest.strip_prefix('.')?),
            })
        });
        found.unwrap_or(&Value::Null)
    }
}

impl Node {
    fn parse(value: &Value) -> ConfigResult<Self> {
        Ok(match value {
            Value::String(text) => Self::Text(Template::parse(text)?),
            Value::Array(items) => {
                Self::List(items.iter().map(Self::parse).collect::<Result<_, _>>()?)
            }
            Value::Object(fields) => {
                let fields =
                    fields.iter().map(|(name, value)| Ok((name.clone(), Self::parse(value)?)));
                Self::Object(fields.collect::<ConfigResult<_>>()?)
            }
            other => Self::Literal(other.clone()),
        })
    }

    fn fill(&self, values: &Values<'_>) -> Value {
        match self {
            Self::Literal(literal) => literal.clone(),
            Self::Text(template) => match template.only_name() {
                Some(variable) => values.get(variable),
                None => values.text(template).into(),
            },
            Self::List(items) => items.iter().map(|item| item.fill(values)).collect(),
            Self::Object(fields) => {
                let filled = fields.iter().map(|(name, node)| (name.clone(), node.fill(values)));
                Value::Object(filled.collect())
            }
        }
    }
}

impl Element {
    fn parse(node: roxmltree::Node<'_, '_>) -> ConfigResult<Self> {
        // The parser resolves prefixes, but values such as `xsd:int` need them as they are.
        let name_at = |start: usize| {
            let rest = node.document().input_text()[start..].chars();
            String::from_iter(rest.take_while(|c| !c.is_ascii_whitespace() && !"=/>".contains(*c)))
        };
        let mut each = None;
        let mut attributes = Vec::new();
        let mut children = Vec::new();
        let parent = node.parent_element();
        for own in node.namespaces() {
            if parent.is_none_or(|parent| parent.namespaces().all(|outer| outer != own)) {
                let name = own.name().map_or("xmlns".to_owned(), |name| format!("xmlns:{name}"));
                attributes.push((name, Template::parse(&own.uri().replace('$', "$$"))?));
            }
        }
        for attribute in node.attributes() {
            let value = Template::parse(attribute.value())?;
            if attribute.name() != EACH {
                attributes.push((name_at(attribute.range().start), value));
            } else if let (Some(Variable::Body(path)), Some(_)) = (value.only_variable(), parent) {
                each = Some(path.clone());
            } else {
                return Err(invalid!("{EACH} needs an inner element and one ${{body.PATH}}"));
            }
        }
        for child in node.children() {
            if child.is_element() {
                children.push(Child::Element(Self::parse(child)?));
            } else if child.is_text() {
                children.push(Child::Text(Template::parse(child.text().unwrap_or_default())?));
            }
        }
        Ok(Self { name: name_at(node.range().start + 1), each, attributes, children })
    }

    fn write_each<'a>(
        &'a self,
        values: &mut Values<'a>,
        out: &mut String,
    ) -> Result<(), Malformed> {
        let Some(path) = self.each.as_deref() else { return self.write(values, out) };
        let items: &[Value] = match values.field(path) {
            Value::Null => &[],
            Value::Array(items) => items,
            single => std::slice::from_ref(single),
        };
        for item in items {
            values.scopes.push((path, item));
            self.write(values, out)?;
            values.scopes.pop();
        }
        Ok(())
    }

    fn write<'a>(&'a self, values: &mut Values<'a>, out: &mut String) -> Result<(), Malformed> {
        out.extend(["<", &self.name]);
        for (name, value) in &self.attributes {
            // A parser would turn these into spaces.
            let value =
                xml::escape(&values.text(value)).replace('\n', "&#10;").replace('\t', "&#9;");
            out.extend([" ", name, "=\"", &value, "\""]);
        }
        out.push('>');
        for child in &self.children {
            match child {
                Child::Text(text) => out.push_str(&xml::escape(&values.text(text))),
                Child::Element(element) => element.write_each(values, out)?,
            }
        }
        out.extend(["</", &self.name, ">"]);
        if out.len() > MAX_RESULT_BYTES { Err(TOO_LARGE.into()) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn values_stay_text_in_xml() {
        let list = r#"<a><b skiff-each="${body.l}">${body.l.n}${body.last}</b></a>"#;
        let spaces = r#"<p:a xmlns:p="u" xmlns="v" p:t="p:x"><b xmlns=""></b></p:a>"#;
        let long = format!("<a><b skiff-each='$body'>{}</b></a>", "x".repeat(5000));
        for (template, body, expected) in [
            ("<a b='$body'/>", json!("\"\n$host"), r#"<a b="&quot;&#10;$host"></a>"#),
            ("<a><![CDATA[$body]]><!--$body--></a>", json!("]]><&"), "<a>]]&gt;&lt;&amp;</a>"),
            (list, json!({"l": [{"n": 1}, {"n": 2}], "last": "."}), "<a><b>1.</b><b>2.</b></a>"),
            (list, json!({"l": {"n": 1}}), "<a><b>1</b></a>"),
            (list, json!({}), "<a></a>"),
            (list, json!("{"), "not JSON"),
            (spaces, json!(0), spaces),
            ("<a>$body</a>", json!("\0"), "cannot hold"),
            (long.as_str(), json!(vec![0; 1000]), "too large"),
        ] {
            let found = BodyTemplate::xml(template).unwrap().render(&body, &|_| Value::Null);
            let found = found.unwrap_or_else(|error| error.to_string());
            assert!(found.ends_with(expected), "{found}");
        }
        for invalid in ["", "<$host/>", "<a>$nonsense</a>", "<a skiff-each='$body'/>"] {
            assert!(BodyTemplate::xml(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn text_is_escaped_for_its_content_type() {
        for (content_type, expected) in [
            ("", "<\""),
            ("Text/HTML", "&lt;&quot;"),
            ("application/json", "<\\\""),
            ("application/x-www-form-urlencoded", "%3C%22"),
        ] {
            let template = BodyTemplate::text("$body", content_type).unwrap();
            assert_eq!(template.render(&json!("<\""), &|_| Value::Null).unwrap(), expected);
        }
    }

    #[test]
    fn every_value_survives_the_way_to_xml_and_back() {
        let template = BodyTemplate::xml("<a><b c='$body'/><d>$body</d></a>").unwrap();
        let parts = ["", "<", "]]>", "&amp;", "\"", "'", "\r", "\n", "\t", "é", "$body", "<!--"];
        for value in parts.iter().flat_map(|first| parts.map(|second| format!("{first}{second}"))) {
            let text = template.render(&json!(value), &|_| Value::Null).unwrap();
            let convert = |end: usize| xml::Types::default().convert(&text.as_bytes()[..end], "");
            assert_eq!(convert(text.len()), Ok(json!({"a": {"b": {"@c": value}, "d": value}})));
            assert!((0..text.len()).all(|end| convert(end).is_err()), "a part of {text}");
        }
    }
}
