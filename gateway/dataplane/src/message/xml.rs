//! Parses XML, converts it to JSON, and escapes text for use in XML.
//!
//! The parser limits the complexity of a document. It rejects documents with a document type
//! definition (DTD), so it never has to expand or download entities.

use std::borrow::Cow;
use std::collections::BTreeSet;

use encoding_rs::{UTF_8, WINDOWS_1252};
use roxmltree::{Document, Node};
use serde_json::{Map, Value, json};

use super::MalformedMessage;

/// The limit for three properties of an XML document:
/// - The nesting depth, which bounds recursion.
/// - The number of namespace prefixes in the document.
/// - The number of attributes of one element.
///
/// The last two are limited because the parser needs quadratic time for them.
const LIMIT: usize = 100;
const SCHEMA_INSTANCE: &str = "http://www.w3.org/2001/XMLSchema-instance";

/// Lists the XML elements and attributes that become JSON lists, numbers or booleans instead of
/// strings. XML itself does not contain this information. The name of an attribute starts with `@`.
#[derive(Default)]
pub(crate) struct JsonTypeHints {
    pub(crate) lists: Vec<String>,
    pub(crate) numbers: Vec<String>,
    pub(crate) booleans: Vec<String>,
}

pub(crate) fn parse(text: &str) -> Result<Document<'_>, MalformedMessage> {
    let prefixes = text.split("xmlns:").skip(1).map(|rest| rest.split('=').next());
    if BTreeSet::from_iter(prefixes).len() > LIMIT
        || text.split('<').any(|tag| count_attributes(tag) > LIMIT)
    {
        return Err(format!(
            "the XML has more than {LIMIT} namespace prefixes, or more than that many \
             attributes in one tag"
        )
        .into());
    }
    let document = Document::parse(text).map_err(|error| format!("invalid XML: {error}"))?;
    if document.descendants().any(|node| node.ancestors().nth(LIMIT).is_some()) {
        return Err(format!("the XML is deeper than {LIMIT} levels").into());
    }
    Ok(document)
}

/// Escapes text so that it can be used as element content or as an attribute value, in both XML and
/// HTML.
pub(crate) fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '&' => escaped.push_str("&amp;"),
            '<' => escaped.push_str("&lt;"),
            '>' => escaped.push_str("&gt;"),
            '"' => escaped.push_str("&quot;"),
            '\'' => escaped.push_str("&#39;"),
            '\r' => escaped.push_str("&#13;"),
            other => escaped.push(other),
        }
    }
    escaped
}

/// Returns whether XML 1.0 can represent a character, either directly or as an escape.
pub(crate) fn is_valid_xml_char(character: char) -> bool {
    matches!(character, '\t' | '\n' | '\r' | ' '..='\u{fffd}' | '\u{10000}'..)
}

impl JsonTypeHints {
    /// Converts an XML document to JSON. The JSON keys are the names of the elements and attributes
    /// without their namespaces.
    pub(crate) fn xml_to_json(
        &self,
        bytes: &[u8],
        content_type: &str,
    ) -> Result<Value, MalformedMessage> {
        let text = decode_charset(bytes, content_type).ok_or(
            "cannot decode the XML, because it is not UTF-8, UTF-16, Latin-1 or Windows-1252",
        )?;
        let document = parse(text.trim_start())?;
        Ok(self.element_to_json(document.root()))
    }

    fn element_to_json(&self, element: Node<'_, '_>) -> Value {
        if matches!(element.attribute((SCHEMA_INSTANCE, "nil")), Some("true" | "1")) {
            return Value::Null;
        }
        let mut fields = Map::new();
        for attribute in
            element.attributes().filter(|attribute| attribute.namespace() != Some(SCHEMA_INSTANCE))
        {
            let name = format!("@{}", attribute.name());
            let value = self.convert_xml_text_to_json_value(&name, attribute.value());
            fields.insert(name, value);
        }
        for child in element.children().filter(Node::is_element) {
            let name = child.tag_name().name();
            let value = self.element_to_json(child);
            match fields.get_mut(name) {
                Some(Value::Array(items)) => items.push(value),
                Some(first) => *first = Value::Array(vec![first.take(), value]),
                None if contains_name(&self.lists, name) => {
                    _ = fields.insert(name.into(), vec![value].into())
                }
                None => _ = fields.insert(name.into(), value),
            }
        }
        let texts = element.children().filter(Node::is_text).filter_map(|node| node.text());
        let text = String::from_iter(texts);
        let scalar = self.convert_xml_text_to_json_value(element.tag_name().name(), &text);
        if fields.is_empty() {
            return scalar;
        }
        if !text.trim().is_empty() {
            fields.insert("#text".to_owned(), scalar);
        }
        fields.into()
    }

    fn convert_xml_text_to_json_value(&self, name: &str, text: &str) -> Value {
        match text.trim() {
            "" if contains_name(&self.numbers, name) || contains_name(&self.booleans, name) => {
                Value::Null
            }
            "true" | "1" if contains_name(&self.booleans, name) => true.into(),
            "false" | "0" if contains_name(&self.booleans, name) => false.into(),
            number if contains_name(&self.numbers, name) => {
                match (number.parse::<i64>(), number.parse::<f64>()) {
                    (Ok(whole), _) => whole.into(),
                    // Convert only real fractions and exponents to `f64`. An integer that is too
                    // large for `i64` would lose digits, so it remains a string.
                    (_, Ok(real)) if real.is_finite() && number.contains(['.', 'e', 'E']) => {
                        real.into()
                    }
                    _ => text.into(),
                }
            }
            _ => text.into(),
        }
    }
}

/// Looks for a SOAP 1.1 or 1.2 fault in a document that was converted to JSON. Returns an object
/// with the fault's `code`, `message` and `detail`, or `None` if there is no fault.
pub(crate) fn soap_fault(document: &Value) -> Option<Value> {
    let fault = document.pointer("/Envelope/Body/Fault")?;
    let field = |soap11_name: &str, soap12_pointer: &str| {
        fault.get(soap11_name).or(fault.pointer(soap12_pointer)).unwrap_or(&Value::Null)
    };
    let text = |value: &Value| {
        // A SOAP error (a fault) may contain its message in several languages. Use the first one.
        let first = value.get(0).unwrap_or(value);
        super::json_to_plain_text(first.get("#text").unwrap_or(first)).trim().to_owned()
    };
    let code = text(field("faultcode", "/Code/Value"));
    Some(json!({
        "code": code.rsplit(':').next(),
        "message": text(field("faultstring", "/Reason/Text")),
        "detail": field("detail", "/Detail"),
    }))
}

fn contains_name(names: &[String], name: &str) -> bool {
    names.iter().any(|candidate| candidate == name)
}

/// Counts the attributes of a tag by counting its quoted values. `tag` is the text after a `<`, and
/// counting stops at the end of the tag.
fn count_attributes(tag: &str) -> usize {
    let mut count = 0;
    let mut quote = None;
    for byte in tag.bytes() {
        match (quote, byte) {
            (None, b'>' | b'!') => break,
            (None, b'"' | b'\'') => {
                count += 1;
                quote = Some(byte);
            }
            (Some(open), _) if open == byte => quote = None,
            _ => {}
        }
    }
    count
}

/// Decodes a document to text, or returns `None` if it is not valid in its encoding. The encoding
/// comes from a byte order mark, from `content_type`, or from the XML declaration. The default is
/// UTF-8. As in browsers, Latin-1 is read as Windows-1252, which has all its printable characters.
fn decode_charset<'a>(bytes: &'a [u8], content_type: &str) -> Option<Cow<'a, str>> {
    let mut label = content_type.to_ascii_lowercase();
    if !label.contains("charset") {
        label = String::from_utf8_lossy(bytes.split(|&byte| byte == b'>').next()?).to_lowercase();
    }
    let has_charset = |name: &str| label.split(['=', '"', '\'', ';', ' ']).any(|word| word == name);
    let is_latin = has_charset("windows-1252") || has_charset("iso-8859-1");
    let declared = if is_latin { WINDOWS_1252 } else { UTF_8 };
    let (text, _, has_errors) = declared.decode(bytes);
    (!has_errors).then_some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn documents_become_json() {
        let [lists, numbers, booleans] = ["l", "n", "@b"].map(|name| vec![name.to_owned()]);
        let types = JsonTypeHints { lists, numbers, booleans };
        let nil = format!("<a xmlns:i='{SCHEMA_INSTANCE}' i:nil='true'/>");
        let cases: [(&[u8], Value); 10] = [
            (b"\n<x:a xmlns:x='u'> 07 <![CDATA[<]]><!--c-->&amp;</x:a>", json!(" 07 <&")),
            (b"<a b='1' c='1'>t</a>", json!({"@b": true, "@c": "1", "#text": "t"})),
            (b"<a> <l>1</l> <e/> </a>", json!({"l": ["1"], "e": ""})),
            (b"<a><n>+07</n><n>.5</n><n/><n>INF</n></a>", json!({"n": [7, 0.5, null, "INF"]})),
            (b"<?xml version='1.0' encoding='ISO-8859-1'?><a>\xe9</a>", json!("é")),
            (b"\xff\xfe<\0a\0/\0>\0", json!("")),
            (b"\xfe\xff\0<\0a\0/\0>", json!("")),
            (b"\xef\xbb\xbf<a/>", json!("")),
            (b"<?xml version='1.0' encoding='Windows-1252'?><a>\x80\x9f\xe9</a>", json!("€Ÿé")),
            (nil.as_bytes(), json!(null)),
        ];
        for (xml, expected) in cases {
            assert_eq!(types.xml_to_json(xml, "text/xml"), Ok(json!({"a": expected})));
        }
    }

    #[test]
    fn bytes_that_are_not_text_are_refused() {
        let cases: [&[u8]; 3] = [b"<a>\xe9</a>", b"\xff\xfe<\0a", b"\xff\xfe\0\xd8"];
        for bytes in cases {
            assert_eq!(decode_charset(bytes, "text/xml"), None, "{bytes:?}");
        }
    }

    #[test]
    fn costly_documents_are_refused() {
        let many =
            |part: &str| String::from_iter((0..200).map(|n| part.replace('N', &n.to_string())));
        for (xml, error) in [
            ("<!DOCTYPE a [<!ENTITY e 'x'>]><a>&e;</a>".to_owned(), "DTD"),
            ("<a>".repeat(50_000) + &"</a>".repeat(50_000), "deeper"),
            (format!("<a{}/>", many(" aN='>'")), "attributes"),
            (format!("<a>{}</a>", many("<b xmlns:pN='u'/>")), "prefixes"),
        ] {
            assert!(parse(&xml).unwrap_err().to_string().contains(error), "{error}");
        }
    }
}
