//! Parses YAML bodies to JSON values, with limits on size and depth.
//!
//! A short YAML text can expand to a huge value: an alias repeats its anchor's node, and
//! aliases of aliases multiply. So the value is built against a budget for nodes and text.
//!
//! For each token the parser checks every open collection, so its time grows with the square
//! of the depth. Only the parser knows which brackets are text, so the limits are applied to
//! its events as they come.

mod events;
mod scalar;

use std::collections::HashMap;

use serde_json::{Map, Value};

use events::{Event, Kind};

/// Greatest depth, with aliases expanded.
const DEPTH: usize = 128;

/// Greatest number of nodes, with aliases expanded.
const NODES: usize = 200_000;

/// Greatest number of bytes in scalars and tags, with aliases expanded. The same as for a body.
const TEXT: usize = super::body::LIMIT;

/// Greatest number of bytes in all `%TAG` lines. The parser reads them again for each
/// directive and each tag.
const DIRECTIVES: usize = 1024;

/// Greatest number of bytes of white space in a row. Within a scalar, the parser clears a
/// buffer of that size after each word.
const BLANKS: usize = 10_000;

/// Greatest number of reported duplicate keys.
const MAX_DUPLICATES: usize = 100;

/// A document.
#[derive(Debug)]
pub(crate) struct Document {
    /// The value.
    pub(crate) value: Value,
    /// Messages about duplicate keys, with upstream's wording: `line 3: key "a" already set
    /// in map`. The last value of a key counts.
    pub(crate) duplicates: Vec<String>,
}

/// An error in a YAML text, with its line.
#[derive(Debug, thiserror::Error)]
#[error("line {line}: {why}")]
pub(crate) struct Refusal {
    line: usize,
    why: String,
}

impl Refusal {
    fn new(line: usize, why: impl Into<String>) -> Self {
        Self { line, why: why.into() }
    }

    fn at_byte(bytes: &[u8], at: usize, why: impl Into<String>) -> Self {
        Self::new(1 + bytes.iter().take(at).filter(|byte| **byte == b'\n').count(), why)
    }

    fn too_deep(line: usize) -> Self {
        Self::new(line, format!("document is nested deeper than {DEPTH} levels"))
    }

    fn too_large(line: usize) -> Self {
        Self::new(line, format!("document has more than {NODES} values or {TEXT} bytes of text"))
    }
}

/// Parses one document.
pub(crate) fn parse(bytes: &[u8]) -> Result<Document, Refusal> {
    let text = str::from_utf8(bytes)
        .map_err(|error| Refusal::at_byte(bytes, error.valid_up_to(), "invalid UTF-8"))?;
    check_text(text)?;
    let mut written = Written::default();
    events::read(text, |event| written.push(event))?;
    let mut builder = Builder { written: &written, size: Size::default(), duplicates: Vec::new() };
    let value = if written.events.is_empty() { Value::Null } else { builder.node(&mut 0, 0)? };
    Ok(Document { value, duplicates: builder.duplicates })
}

/// Refuses what would keep the parser busy between two events.
fn check_text(text: &str) -> Result<(), Refusal> {
    let lines = text.trim_start_matches('\u{feff}');
    let lines = lines.split(['\n', '\r', '\u{85}', '\u{2028}', '\u{2029}']);
    if lines.filter(|line| line.starts_with("%TAG")).map(str::len).sum::<usize>() > DIRECTIVES {
        return Err(Refusal::new(1, format!("more than {DIRECTIVES} bytes of %TAG directives")));
    }
    let mut blank_since = 0;
    for (at, letter) in text.char_indices() {
        if !letter.is_whitespace() {
            blank_since = at + letter.len_utf8();
        } else if at - blank_since >= BLANKS {
            let why = format!("more than {BLANKS} bytes of white space in a row");
            return Err(Refusal::at_byte(text.as_bytes(), blank_since, why));
        }
    }
    Ok(())
}

/// The nodes and bytes of text so far.
#[derive(Default)]
struct Size {
    nodes: usize,
    text: usize,
}

impl Size {
    fn add(&mut self, node: &Event) -> Result<(), Refusal> {
        self.nodes += 1;
        self.text += node.tag.as_ref().map_or(0, String::len);
        if let Kind::Scalar { text, .. } = &node.kind {
            self.text += text.len();
        }
        if self.nodes > NODES || self.text > TEXT {
            return Err(Refusal::too_large(node.line));
        }
        Ok(())
    }
}

/// A document whose aliases are not expanded yet.
#[derive(Default)]
struct Written {
    events: Vec<Event>,
    /// For each anchor's name, the latest event that has it.
    anchors: HashMap<String, usize>,
    /// For the event of each alias, the event with which its node begins.
    aliases: HashMap<usize, usize>,
    depth: usize,
    size: Size,
}

impl Written {
    fn push(&mut self, mut event: Event) -> Result<(), Refusal> {
        let (at, line) = (self.events.len(), event.line);
        match &event.kind {
            Kind::Document if at == 0 => return Ok(()),
            Kind::Document => return Err(Refusal::new(line, "a request takes only one document")),
            Kind::List | Kind::Object if self.depth >= DEPTH => {
                return Err(Refusal::too_deep(line));
            }
            Kind::List | Kind::Object => self.depth += 1,
            Kind::End => self.depth -= 1,
            Kind::Alias(name) => {
                let unknown =
                    || Refusal::new(line, format!("unknown anchor '{name:.100}' referenced"));
                self.aliases.insert(at, *self.anchors.get(name).ok_or_else(unknown)?);
            }
            Kind::Scalar { .. } => {}
        }
        if !matches!(event.kind, Kind::End) {
            self.size.add(&event)?;
        }
        self.anchors.extend(event.anchor.take().map(|name| (name, at)));
        self.events.push(event);
        Ok(())
    }
}

/// Expands a document to its value.
struct Builder<'a> {
    written: &'a Written,
    size: Size,
    duplicates: Vec<String>,
}

impl Builder<'_> {
    /// Builds the node that begins with the event `at`, and moves `at` past it.
    fn node(&mut self, at: &mut usize, depth: usize) -> Result<Value, Refusal> {
        let (event, aliased) = (&self.written.events[*at], self.written.aliases.get(at).copied());
        *at += 1;
        if let Some(mut begin) = aliased {
            return self.node(&mut begin, depth);
        }
        self.size.add(event)?;
        match &event.kind {
            Kind::Scalar { text, plain } => scalar::value(text, *plain, event.tag.as_deref())
                .map_err(|why| Refusal::new(event.line, why)),
            _ if depth >= DEPTH => Err(Refusal::too_deep(event.line)),
            Kind::List => self.list(at, depth + 1),
            Kind::Object => self.object(at, depth + 1),
            _ => Err(Refusal::new(event.line, "expected a value")),
        }
    }

    fn list(&mut self, at: &mut usize, depth: usize) -> Result<Value, Refusal> {
        let mut list = Vec::new();
        while !self.is_end(*at) {
            list.push(self.node(at, depth)?);
        }
        *at += 1;
        Ok(Value::Array(list))
    }

    fn object(&mut self, at: &mut usize, depth: usize) -> Result<Value, Refusal> {
        let mut object = Map::new();
        while !self.is_end(*at) {
            let line = self.written.events[*at].line;
            let key = match self.node(at, depth)? {
                Value::String(key) => key,
                Value::Bool(key) => key.to_string(),
                Value::Number(key) => match key.as_f64() {
                    // The key `1.0` is "1", as upstream.
                    Some(float) if key.is_f64() => float.to_string(),
                    _ => key.to_string(),
                },
                _ => return Err(Refusal::new(line, "a key must be a text")),
            };
            if object.contains_key(&key) && self.duplicates.len() < MAX_DUPLICATES {
                self.duplicates.push(format!("line {line}: key {key:?} already set in map"));
            }
            object.insert(key, self.node(at, depth)?);
        }
        *at += 1;
        Ok(Value::Object(object))
    }

    fn is_end(&self, at: usize) -> bool {
        matches!(self.written.events[at].kind, Kind::End)
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use serde_json::json;

    use super::*;

    #[test]
    fn documents_become_json_values() {
        let text = b"a: 1\nb: [x, true, null, -2, 1.5, 18446744073709551615]\n3: y\nc: &c {d: e}\nf: *c\ng: !tag h\ni: |\n  j\n  k\n";
        let expected = json!({
            "a": 1, "b": ["x", true, null, -2, 1.5, 18_446_744_073_709_551_615_u64], "3": "y",
            "c": {"d": "e"}, "f": {"d": "e"}, "g": "h", "i": "j\nk\n",
        });
        let document = parse(text).unwrap();
        assert_eq!((document.value, document.duplicates), (expected, Vec::new()));
        assert_eq!(parse(b"").unwrap().value, Value::Null);
        let document = parse(b"a: 1\nb: {c: 1, c: 2}\na: 3\n").unwrap();
        assert_eq!(document.value, json!({"a": 3, "b": {"c": 2}}));
        let expected =
            [r#"line 2: key "c" already set in map"#, r#"line 3: key "a" already set in map"#];
        assert_eq!(document.duplicates, expected);
        let many: String = (0..2 * MAX_DUPLICATES).map(|n| format!("k{n}: 1\nk{n}: 2\n")).collect();
        assert_eq!(parse(many.as_bytes()).unwrap().duplicates.len(), MAX_DUPLICATES);
    }

    #[test]
    fn scalars_have_their_types() {
        let cases = [
            ("-0x1f", json!(-31)),
            ("0o17", json!(15)),
            ("+1", json!(1)),
            ("1e3", json!(1000.0)),
            ("12e4567", json!("12e4567")),
            ("nan", json!("nan")),
            ("'1'", json!("1")),
            ("!!str 1", json!("1")),
            ("!<tag:example.com,2000:x> 1", json!("1")),
            ("!!int '1'", json!(1)),
            ("{1.0: ~}", json!({"1": null})),
            // Strict YAML 1.2 refuses these, or reads them differently.
            ("[-f, -]", json!(["-f", "-"])),
            ("\"a\nb\"", json!("a b")),
            ("'a'#b", json!("a")),
            ("|\n a", json!("a")),
        ];
        for (text, expected) in cases {
            let read = parse(format!("a: {text}").as_bytes()).unwrap().value;
            assert_eq!(read, json!({"a": expected}), "{text}");
        }
        let saved = parse("\u{feff}a: &x 1\r\nb: &x 2\r\nc: *x\r\n".as_bytes()).unwrap();
        assert_eq!(saved.value, json!({"a": 1, "b": 2, "c": 2}));
    }

    #[test]
    fn invalid_documents_are_refused() {
        let cases: [(&[u8], &str); 10] = [
            (b"a: [", "line 2: did not find expected node content"),
            (b"a: b: c", "line 1: mapping values are not allowed in this context"),
            (b"\xff\xfe", "line 1: invalid UTF-8"),
            (b"a:\n \xc3\x28", "line 2: invalid UTF-8"),
            (b"a: 1\n\0b: 2", "line 2: control characters are not allowed"),
            (b"a: 1\n---\nb: 2\n", "line 2: a request takes only one document"),
            (b"? [a, b]\n: c\n", "line 1: a key must be a text"),
            (b"a: .nan", "line 1: .nan is not a JSON number"),
            (b"a: !!int 1.5", "line 1: the value does not fit tag:yaml.org,2002:int"),
            (b"a: *missing", "line 1: unknown anchor 'missing' referenced"),
        ];
        for (text, why) in cases {
            assert_eq!(parse(text).unwrap_err().to_string(), why);
        }
    }

    /// A "billion laughs" document: each level has ten aliases of the level below.
    fn billion_laughs() -> String {
        let mut bomb = "a0: &a0 [x,x,x,x,x,x,x,x,x,x]\n".to_owned();
        for level in 1..12 {
            let before = level - 1;
            let refs = vec![format!("*a{before}"); 10].join(",");
            bomb.push_str(&format!("a{level}: &a{level} [{refs}]\n"));
        }
        bomb
    }

    #[test]
    fn size_and_time_are_limited() {
        const MEGA: usize = 1 << 20;
        let many = |what: &str| format!("\nb: [{}]\n", what.repeat(100_000));
        let (deep, large) = ("nested deeper than 128", "more than 200000 values or 3145728 bytes");
        let cases = [
            ("aliases of aliases", billion_laughs(), large),
            ("a long list", format!("a: &a [{}]", "x,".repeat(1000)) + &many("*a,"), large),
            ("a long text", format!("a: &a {}", "x".repeat(MEGA)) + &many("*a,"), large),
            ("a long number", format!("a: &a 0.{}", "1".repeat(MEGA)) + &many("*a,"), large),
            ("a long tag", format!("a: &a !{} b", "x".repeat(MEGA)) + &many("*a,"), large),
            ("a long prefix", format!("%TAG ! {}\n---", "x".repeat(1000)) + &many("!a [],"), large),
            ("prefixes", (0..100_000).map(|n| format!("%TAG !a{n}! b\n")).collect(), "%TAG"),
            (
                "a long handle",
                format!("%TAG !{}! b\n---", "x".repeat(MEGA)) + &many("!a ,"),
                "%TAG",
            ),
            ("blanks", format!("a: b{}{}", " ".repeat(MEGA), "c ".repeat(MEGA)), "white space"),
            ("breaks", format!("|\n b{}{}", "\n".repeat(MEGA), " c\n".repeat(1000)), "white space"),
            ("itself", "a: &a [*a]\n".to_owned(), deep),
            ("deep lists", "[".repeat(129) + &"]".repeat(129), deep),
            ("deeper lists", "[".repeat(3 * MEGA), deep),
            ("deep maps", "{a: ".repeat(9_000), deep),
            ("deep maps that look closed", "{'}': ".repeat(MEGA / 2), deep),
            ("deep keys", "{".repeat(3 * MEGA), deep),
            ("deep blocks", "- ".repeat(MEGA), deep),
            ("deep questions", "? ".repeat(MEGA), deep),
            ("deep indentation", (0..2_000).map(|n| " ".repeat(n) + "a:\n").collect(), deep),
        ];
        for (name, text, why) in cases {
            let begun = Instant::now();
            let refusal = parse(text.as_bytes()).unwrap_err().to_string();
            assert!(refusal.contains(why), "{name}: {refusal}");
            assert!(begun.elapsed() < Duration::from_secs(10), "{name}");
        }
        assert!(parse(("[".repeat(128) + &"]".repeat(128)).as_bytes()).is_ok());
        assert!(parse(format!("a: '{}'", "{".repeat(20_000)).as_bytes()).is_ok());
        assert!(parse(format!("a: |\n{}", " %TAG%\n".repeat(1000)).as_bytes()).is_ok());
        let cases = [
            ("anchors", (0..MEGA / 16).map(|n| format!("a{n}: &a{n} b\n")).collect::<String>()),
            ("colons", "a: ".to_owned() + &"b:".repeat(MEGA)),
            ("quotes", "a: '".to_owned() + &"''".repeat(MEGA) + "'"),
            ("spaces", format!("a: b{}{}", " ".repeat(BLANKS), "c ".repeat(MEGA / 4))),
            ("comments", "#\n".repeat(MEGA)),
            ("opened and closed", "a: [".to_owned() + &"[],".repeat(MEGA / 8) + "]"),
            ("words", "a: [".to_owned() + &"x,".repeat(MEGA) + "]"),
            ("documents", "---\n".repeat(MEGA / 2)),
        ];
        for (name, text) in cases {
            let begun = Instant::now();
            let read = parse(text.as_bytes());
            println!("{name}: {:?} {}", begun.elapsed(), read.is_ok());
            assert!(begun.elapsed() < Duration::from_secs(10), "{name}");
        }
    }
}
