//! URLs, split as Go's `url.ParseRequestURI` does.

use std::collections::BTreeMap;
use std::rc::Rc;

use super::Sig::{Bool, Text};
use super::{Function, Overload, Sig, global, method};
use crate::estimate::text_to_text;
use crate::run::{Fault, Run};
use crate::value::{Key, List, Map, Opaque, Shared, Value};

const URL: Sig = Sig::Opaque("kubernetes.URL");
const PART: &[Overload] = &[method(&[URL], Text)];

pub(super) const FUNCTIONS: &[Function] = &[
    Function {
        name: "url",
        overloads: &[global(&[Text], URL).costs(text_to_text)],
        body: |run, args| {
            let [Value::Text(text)] = args else { return Err(Fault::NoSuchOverload) };
            run.read(text, 1.0)?;
            run.allocate(text.len() * 2)?;
            Ok(Value::opaque(Url::parse(text).map_err(Fault::new)?))
        },
    },
    Function {
        name: "isURL",
        overloads: &[global(&[Text], Bool)],
        body: |run, args| {
            let [Value::Text(text)] = args else { return Err(Fault::NoSuchOverload) };
            run.charge(1)?;
            run.allocate(text.len() * 2)?;
            Ok(Value::Bool(Url::parse(text).is_ok()))
        },
    },
    Function {
        name: "getScheme",
        overloads: PART,
        body: |run, args| part(run, args, |url| url.scheme.clone()),
    },
    Function {
        name: "getHost",
        overloads: PART,
        body: |run, args| part(run, args, |url| url.host.clone()),
    },
    Function {
        name: "getHostname",
        overloads: PART,
        body: |run, args| part(run, args, |url| url.split_host().0.to_owned()),
    },
    Function {
        name: "getPort",
        overloads: PART,
        body: |run, args| part(run, args, |url| url.split_host().1.to_owned()),
    },
    Function {
        name: "getEscapedPath",
        overloads: PART,
        body: |run, args| part(run, args, |url| url.path.clone()),
    },
    Function {
        name: "getQuery",
        overloads: &[method(&[URL], Sig::Map(&Text, &Sig::List(&Text)))],
        body: query,
    },
];

/// An absolute URL, or an absolute path.
#[derive(Debug, PartialEq)]
struct Url {
    scheme: String,
    /// Host and port.
    host: String,
    /// The path, with everything escaped that has to be.
    path: String,
    query: String,
}

impl Opaque for Url {
    fn type_name(&self) -> &'static str {
        "kubernetes.URL"
    }

    fn equals(&self, other: &dyn Opaque) -> bool {
        other.downcast() == Some(self)
    }
}

impl Url {
    fn parse(text: &str) -> Result<Url, String> {
        let start: String = text.chars().take(100).collect();
        let fail = |why: &str| {
            format!("URL parse error during conversion from string: parse {start:?}: {why}")
        };
        if text.is_empty() {
            return Err(fail("empty url"));
        }
        if text.bytes().any(|byte| byte < 0x20 || byte == 0x7f) {
            return Err(fail("invalid control character in URL"));
        }
        let (scheme, rest) = split_scheme(text).ok_or_else(|| fail("missing protocol scheme"))?;
        let rest = rest.split_once('#').map_or(rest, |(before, _fragment)| before);
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        if !rest.starts_with('/') {
            // `mailto:a` has no path; without a scheme this is no request URI.
            return if scheme.is_empty() {
                Err(fail("invalid URI for request"))
            } else {
                Ok(Url { scheme, host: String::new(), path: String::new(), query: query.into() })
            };
        }
        let (host, path) = match rest.strip_prefix("//") {
            Some(after) if !scheme.is_empty() => {
                after.split_at(after.find('/').unwrap_or(after.len()))
            }
            _ => ("", rest),
        };
        let host = host.rsplit_once('@').map_or(host, |(_, host)| host);
        if !is_host(host) {
            return Err(fail("invalid character in host name"));
        }
        if !escapes_are_valid(path) {
            return Err(fail("invalid URL escape"));
        }
        Ok(Url { scheme, host: host.into(), path: escape_path(path), query: query.into() })
    }

    /// Host name without brackets, and port.
    fn split_host(&self) -> (&str, &str) {
        let (name, port) = match self.host.rsplit_once(':') {
            Some((name, port)) if port.bytes().all(|b| b.is_ascii_digit()) => (name, port),
            _ => (&*self.host, ""),
        };
        (name.strip_prefix('[').and_then(|name| name.strip_suffix(']')).unwrap_or(name), port)
    }
}

/// The scheme in small letters, empty if there is none, and the rest. `None` if a colon
/// comes first.
fn split_scheme(text: &str) -> Option<(String, &str)> {
    let end = text.find(|c: char| !c.is_ascii_alphanumeric() && !"+-.".contains(c));
    match end {
        Some(0) if text.starts_with(':') => None,
        Some(end) if text[end..].starts_with(':') => {
            let starts_well = text.starts_with(|c: char| c.is_ascii_alphabetic());
            starts_well.then(|| (text[..end].to_ascii_lowercase(), &text[end + 1..]))
        }
        _ => Some((String::new(), text)),
    }
}

fn is_host(host: &str) -> bool {
    let valid = |c: char| {
        !c.is_ascii() || c.is_ascii_alphanumeric() || "-._~!$&'()*+,;=:[]<>\"%".contains(c)
    };
    let port = match host.rsplit_once(']') {
        Some((_, after)) => after.strip_prefix(':').or(after.is_empty().then_some("")),
        None => host.split_once(':').map_or(Some(""), |(_, port)| Some(port)),
    };
    let numeric = port.is_some_and(|port| port.bytes().all(|b| b.is_ascii_digit()));
    numeric && host.starts_with('[') == host.contains(']') && host.chars().all(valid)
}

fn escapes_are_valid(path: &str) -> bool {
    path.split('%')
        .skip(1)
        .all(|after| after.len() >= 2 && after.as_bytes()[..2].iter().all(u8::is_ascii_hexdigit))
}

/// Escapes what may not stand in a path. Escapes that are there stay.
fn escape_path(path: &str) -> String {
    let mut escaped = String::with_capacity(path.len());
    for byte in path.bytes() {
        if byte.is_ascii_alphanumeric() || b"-_.~$&+,/:;=@!'()*%[]".contains(&byte) {
            escaped.push(byte as char);
        } else {
            escaped.push_str(&format!("%{byte:02X}"));
        }
    }
    escaped
}

fn receiver<'v>(run: &mut Run, args: &'v [Value<'_>]) -> Result<&'v Url, Fault> {
    run.charge(1)?;
    args.first().and_then(Value::downcast).ok_or(Fault::NoSuchOverload)
}

fn part<'a>(
    run: &mut Run,
    args: &[Value<'a>],
    part: fn(&Url) -> String,
) -> Result<Value<'a>, Fault> {
    let text = part(receiver(run, args)?);
    Value::new_text(run, &text)
}

fn query<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    let url = receiver(run, args)?;
    run.allocate(url.query.len() * 40)?;
    let mut values: BTreeMap<String, Vec<Value<'a>>> = BTreeMap::new();
    for pair in url.query.split('&').filter(|pair| !pair.is_empty()) {
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        // As upstream, which drops pairs that it cannot read.
        if let (Some(key), Some(value)) = (unescape(key), unescape(value)) {
            values.entry(key).or_default().push(Value::Text(Shared::Owned(value.into())));
        }
    }
    let entries = values.into_iter().map(|(key, values)| {
        (Key::Text(Shared::Owned(key.into())), Value::List(List::new(values)))
    });
    Ok(Value::Map(Map::Built(Rc::new(entries.collect()))))
}

fn unescape(text: &str) -> Option<String> {
    if text.contains(';') || !escapes_are_valid(text) {
        return None;
    }
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.bytes();
    while let Some(byte) = rest.next() {
        bytes.push(match byte {
            b'+' => b' ',
            b'%' => {
                let mut digit = || (rest.next()? as char).to_digit(16);
                (digit()? * 16 + digit()?) as u8
            }
            _ => byte,
        });
    }
    Some(String::from_utf8_lossy(&bytes).into_owned())
}
