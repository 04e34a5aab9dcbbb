//! Templates for request and response bodies in JSON, XML or plain text.
//!
//! A JSON or XML template is a tree whose strings contain variables. The values of the variables
//! are escaped when the tree is written, so no input can change the structure of the document.

use std::cell::Cell;

use serde_json::Value;

use crate::message::{MalformedMessage, json_to_plain_text, json_value_at_path, xml};
use crate::table::template::TemplateVariable;
use crate::table::{ConfigResult, Template, Variable, invalid};

const MAX_RESULT_BYTES: usize = 4 << 20;
/// The XML attribute that repeats an element for each item of a list.
const EACH_ATTRIBUTE: &str = "skiff-each";
const PLAIN_XML_CONTENT_TYPE: &str = "application/xml; charset=utf-8";

pub(crate) enum BodyTemplate {
    Json(JsonTemplateNode),
    /// An XML template: its root element, and the content type of the result.
    Xml(XmlTemplateElement, &'static str),
    /// A text template, and the function that escapes the values of its variables.
    Text(Template, fn(&str) -> String),
}

pub(crate) enum JsonTemplateNode {
    Literal(Value),
    Text(Template),
    List(Vec<JsonTemplateNode>),
    Object(Vec<(String, JsonTemplateNode)>),
}

pub(crate) struct XmlTemplateElement {
    name: String,
    /// The value of the element's `skiff-each` attribute, if it has one. This is the path of a list
    /// in the HTTP body that is being transformed. The element is written once for each item of
    /// that list.
    each: Option<String>,
    attributes: Vec<(String, Template)>,
    children: Vec<XmlTemplateChild>,
}

enum XmlTemplateChild {
    Text(Template),
    Element(XmlTemplateElement),
}

/// The reason why the variables of a body template cannot be filled in.
#[derive(Clone, Copy, Debug, thiserror::Error)]
enum RenderError {
    #[error("the template's result is too large")]
    TooLarge,
    #[error("the body is not JSON")]
    NotJson,
}

/// Provides the values of variables while a body template is rendered.
struct RenderContext<'a> {
    /// The JSON values for looking up variables such as `${body.items}`. Each value is paired with
    /// its path in the body. The first value is the whole body. While an XML element is being
    /// repeated for each item of a list, the current item is added here.
    scopes: Vec<(&'a str, &'a Value)>,
    others: &'a dyn Fn(&TemplateVariable) -> Value,
    /// The number of bytes that the values of variables may still add to the rendered body. If
    /// rendering has failed, this is the reason instead.
    budget: Cell<Result<usize, RenderError>>,
    /// Whether a variable such as `${body.name}` makes rendering fail. This is `true` if an XML or
    /// text template is applied to a plain-text body, because such a body has no fields.
    is_strict: bool,
}

impl BodyTemplate {
    pub(super) fn parse_json(value: &Value) -> ConfigResult<Self> {
        JsonTemplateNode::parse(value).map(Self::Json)
    }

    pub(super) fn parse_xml(text: &str) -> ConfigResult<Self> {
        let document = xml::parse(text.trim_start()).map_err(|error| error.to_string())?;
        let content_type = match document.root_element().tag_name().namespace() {
            Some("http://schemas.xmlsoap.org/soap/envelope/") => "text/xml; charset=utf-8",
            Some("http://www.w3.org/2003/05/soap-envelope") => {
                "application/soap+xml; charset=utf-8"
            }
            _ => PLAIN_XML_CONTENT_TYPE,
        };
        Ok(Self::Xml(XmlTemplateElement::parse(document.root_element())?, content_type))
    }

    pub(super) fn parse_text(text: &str, content_type: &str) -> ConfigResult<Self> {
        let type_contains = |word: &str| content_type.to_ascii_lowercase().contains(word);
        let escape: fn(&str) -> String = if type_contains("html") || type_contains("xml") {
            xml::escape
        } else if type_contains("urlencoded") {
            |value| form_urlencoded::byte_serialize(value.as_bytes()).collect()
        } else if type_contains("json") {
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
        matches!(self, Self::Xml(_, content_type) if *content_type != PLAIN_XML_CONTENT_TYPE)
    }

    pub(crate) fn content_type(&self) -> &'static str {
        match self {
            Self::Json(_) => "application/json",
            Self::Xml(_, content_type) => content_type,
            Self::Text(..) => "text/plain; charset=utf-8",
        }
    }

    /// Renders the template. `$body` variables are read from `body`, and the function `others`
    /// provides the values of all other variables.
    pub(crate) fn render(
        &self,
        body: &Value,
        others: &dyn Fn(&TemplateVariable) -> Value,
    ) -> Result<String, MalformedMessage> {
        let is_strict =
            !matches!(self, Self::Json(_)) && body.as_str().is_some_and(|text| !text.is_empty());
        let budget = Cell::new(Ok(MAX_RESULT_BYTES));
        let mut values = RenderContext { scopes: vec![("", body)], others, budget, is_strict };
        let text = match self {
            Self::Json(node) => node.render_json(&values).to_string(),
            Self::Text(template, escape) => {
                template.render_with_preceding_text(&mut |_, variable| {
                    escape(&json_to_plain_text(&values.variable_value(variable)))
                })
            }
            Self::Xml(root, _) => {
                let mut text = r#"<?xml version="1.0" encoding="utf-8"?>"#.to_owned();
                root.write_xml_element(&mut values, &mut text)?;
                if !text.chars().all(xml::is_valid_xml_char) {
                    return Err("a value has a character that XML cannot hold".into());
                }
                text
            }
        };
        values.budget.get().map_err(|error| error.to_string())?;
        Ok(text)
    }
}

impl<'a> RenderContext<'a> {
    /// Returns the value of a variable, and subtracts its size from the budget.
    fn variable_value(&self, variable: &TemplateVariable) -> Value {
        let value = match variable {
            _ if self.budget.get().is_err() => return Value::Null,
            TemplateVariable::Common(Variable::Body(path)) => self.body_field(path).clone(),
            other => (self.others)(other),
        };
        let spend =
            |left: usize| left.checked_sub(value.to_string().len()).ok_or(RenderError::TooLarge);
        self.budget.set(self.budget.get().and_then(spend));
        value
    }

    fn render_text(&self, template: &Template) -> String {
        template.render_with_preceding_text(&mut |_, variable| {
            json_to_plain_text(&self.variable_value(variable))
        })
    }

    fn body_field(&self, path: &str) -> &'a Value {
        if self.is_strict && !path.is_empty() {
            self.budget.set(Err(RenderError::NotJson));
        }
        let value = self.scopes.iter().rev().find_map(|&(list, item)| {
            Some(match path.strip_prefix(list)? {
                "" => item,
                rest if list.is_empty() => json_value_at_path(item, rest),
                rest => json_value_at_path(item, rest.strip_prefix('.')?),
            })
        });
        value.unwrap_or(&Value::Null)
    }
}

impl JsonTemplateNode {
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

    fn render_json(&self, values: &RenderContext<'_>) -> Value {
        match self {
            Self::Literal(literal) => literal.clone(),
            Self::Text(template) => match template.only_template_variable() {
                Some(variable) => values.variable_value(variable),
                None => values.render_text(template).into(),
            },
            Self::List(items) => items.iter().map(|item| item.render_json(values)).collect(),
            Self::Object(fields) => {
                let filled =
                    fields.iter().map(|(name, node)| (name.clone(), node.render_json(values)));
                Value::Object(filled.collect())
            }
        }
    }
}

impl XmlTemplateElement {
    fn parse(node: roxmltree::Node<'_, '_>) -> ConfigResult<Self> {
        // Read names from the source text. The XML parser resolves namespace prefixes, but values
        // such as `xsd:int` depend on the original prefixes, so these must be kept.
        let name_at = |start: usize| {
            let rest = node.document().input_text()[start..].chars();
            String::from_iter(rest.take_while(|c| !c.is_ascii_whitespace() && !"=/>".contains(*c)))
        };
        let mut each = None;
        let mut attributes = Vec::new();
        let mut children = Vec::new();
        let parent = node.parent_element();
        for namespace in node.namespaces() {
            if parent.is_none_or(|parent| parent.namespaces().all(|outer| outer != namespace)) {
                let name =
                    namespace.name().map_or("xmlns".to_owned(), |name| format!("xmlns:{name}"));
                attributes.push((name, Template::parse(&namespace.uri().replace('$', "$$"))?));
            }
        }
        for attribute in node.attributes() {
            let value = Template::parse(attribute.value())?;
            if attribute.name() != EACH_ATTRIBUTE {
                attributes.push((name_at(attribute.range().start), value));
            } else if let Some(Variable::Body(path)) = value.only_variable()
                && parent.is_some()
            {
                each = Some(path.clone());
            } else {
                return Err(invalid!(
                    "invalid XML template: {EACH_ATTRIBUTE} cannot be on the root element, and \
                     its value must be one ${{body.PATH}}"
                ));
            }
        }
        for child in node.children() {
            if child.is_element() {
                children.push(XmlTemplateChild::Element(Self::parse(child)?));
            } else if child.is_text() {
                children.push(XmlTemplateChild::Text(Template::parse(
                    child.text().unwrap_or_default(),
                )?));
            }
        }
        Ok(Self { name: name_at(node.range().start + 1), each, attributes, children })
    }

    fn write_for_each_item<'a>(
        &'a self,
        values: &mut RenderContext<'a>,
        out: &mut String,
    ) -> Result<(), MalformedMessage> {
        let Some(path) = self.each.as_deref() else { return self.write_xml_element(values, out) };
        let items: &[Value] = match values.body_field(path) {
            Value::Null => &[],
            Value::Array(items) => items,
            single => std::slice::from_ref(single),
        };
        for item in items {
            values.scopes.push((path, item));
            self.write_xml_element(values, out)?;
            values.scopes.pop();
        }
        Ok(())
    }

    fn write_xml_element<'a>(
        &'a self,
        values: &mut RenderContext<'a>,
        out: &mut String,
    ) -> Result<(), MalformedMessage> {
        out.extend(["<", &self.name]);
        for (name, value) in &self.attributes {
            // Escape newlines and tabs too, because an XML parser turns them into spaces in an
            // attribute value.
            let value = xml::escape(&values.render_text(value))
                .replace('\n', "&#10;")
                .replace('\t', "&#9;");
            out.extend([" ", name, "=\"", &value, "\""]);
        }
        out.push('>');
        for child in &self.children {
            match child {
                XmlTemplateChild::Text(text) => {
                    out.push_str(&xml::escape(&values.render_text(text)))
                }
                XmlTemplateChild::Element(element) => element.write_for_each_item(values, out)?,
            }
        }
        out.extend(["</", &self.name, ">"]);
        if out.len() > MAX_RESULT_BYTES {
            Err(RenderError::TooLarge.to_string().into())
        } else {
            Ok(())
        }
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
            let rendered =
                BodyTemplate::parse_xml(template).unwrap().render(&body, &|_| Value::Null);
            let rendered = rendered.unwrap_or_else(|error| error.to_string());
            assert!(rendered.ends_with(expected), "{rendered}");
        }
        for invalid in ["", "<$host/>", "<a>$nonsense</a>", "<a skiff-each='$body'/>"] {
            assert!(BodyTemplate::parse_xml(invalid).is_err(), "{invalid}");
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
            let template = BodyTemplate::parse_text("$body", content_type).unwrap();
            assert_eq!(template.render(&json!("<\""), &|_| Value::Null).unwrap(), expected);
        }
    }

    #[test]
    fn every_value_survives_the_way_to_xml_and_back() {
        let template = BodyTemplate::parse_xml("<a><b c='$body'/><d>$body</d></a>").unwrap();
        let parts = ["", "<", "]]>", "&amp;", "\"", "'", "\r", "\n", "\t", "é", "$body", "<!--"];
        for value in parts.iter().flat_map(|first| parts.map(|second| format!("{first}{second}"))) {
            let text = template.render(&json!(value), &|_| Value::Null).unwrap();
            let convert =
                |end: usize| xml::JsonTypeHints::default().xml_to_json(&text.as_bytes()[..end], "");
            assert_eq!(convert(text.len()), Ok(json!({"a": {"b": {"@c": value}, "d": value}})));
            assert!((0..text.len()).all(|end| convert(end).is_err()), "a part of {text}");
        }
    }
}
