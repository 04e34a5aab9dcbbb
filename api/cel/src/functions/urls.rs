//! CEL's functions that parse a URL and return its parts, such as `url` and `getHost`.

use std::collections::BTreeMap;

use super::Sig::{Bool, Text};
use super::{Function, Overload, Sig, global, method};
use crate::estimate::string_transformation_cost;
use crate::run::{Fault, Run};
use crate::url::{Url, check_request_uri, percent_decode};
use crate::value::{Key, List, Map, Opaque, Shared, Value};

const URL: Sig = Sig::Opaque("kubernetes.URL");
const URL_PART_OVERLOADS: &[Overload] = &[method(&[URL], Text)];

pub(super) const FUNCTIONS: &[Function] = &[
    Function {
        name: "url",
        overloads: &[global(&[Text], URL).costs(string_transformation_cost)],
        body: |run, args| {
            let [Value::Text(text)] = args else { return Err(Fault::NoSuchOverload) };
            run.read(text, 1.0)?;
            run.allocate(text.len() * 2)?;
            run.work(text.len() * 5)?;
            let failed =
                |why| Fault::new(format!("URL parse error during conversion from string: {why}"));
            Url::parse(text).map(Value::opaque).map_err(failed)
        },
    },
    Function {
        name: "isURL",
        overloads: &[global(&[Text], Bool)],
        body: |run, args| {
            let [Value::Text(text)] = args else { return Err(Fault::NoSuchOverload) };
            run.charge(1)?;
            run.allocate(text.len() * 2)?;
            run.work(text.len() * 5)?;
            Ok(Value::Bool(check_request_uri(text).is_ok()))
        },
    },
    Function {
        name: "getScheme",
        overloads: URL_PART_OVERLOADS,
        body: |run, args| get_url_part(run, args, |url| url.scheme.clone()),
    },
    Function {
        name: "getHost",
        overloads: URL_PART_OVERLOADS,
        body: |run, args| get_url_part(run, args, |url| url.host.clone()),
    },
    Function {
        name: "getHostname",
        overloads: URL_PART_OVERLOADS,
        body: |run, args| get_url_part(run, args, |url| url.hostname_and_port().0.to_owned()),
    },
    Function {
        name: "getPort",
        overloads: URL_PART_OVERLOADS,
        body: |run, args| get_url_part(run, args, |url| url.hostname_and_port().1.to_owned()),
    },
    Function {
        name: "getEscapedPath",
        overloads: URL_PART_OVERLOADS,
        body: |run, args| get_url_part(run, args, |url| url.path.clone()),
    },
    Function {
        name: "getQuery",
        overloads: &[method(&[URL], Sig::Map(&Text, &Sig::List(&Text)))],
        body: get_query_parameters,
    },
];

impl Opaque for Url {
    fn type_name(&self) -> &'static str {
        "kubernetes.URL"
    }

    fn equals(&self, other: &dyn Opaque) -> bool {
        other.downcast() == Some(self)
    }

    fn text_bytes(&self) -> usize {
        self.scheme.len() + self.host.len() + self.path.len() + self.query.len()
    }
}

fn get_url_and_add_call_cost<'v>(run: &mut Run, args: &'v [Value<'_>]) -> Result<&'v Url, Fault> {
    run.charge(1)?;
    args.first().and_then(Value::downcast).ok_or(Fault::NoSuchOverload)
}

fn get_url_part<'a>(
    run: &mut Run,
    args: &[Value<'a>],
    part: fn(&Url) -> String,
) -> Result<Value<'a>, Fault> {
    let text = part(get_url_and_add_call_cost(run, args)?);
    Value::new_text(run, &text)
}

fn get_query_parameters<'a>(run: &mut Run, args: &[Value<'a>]) -> Result<Value<'a>, Fault> {
    let url = get_url_and_add_call_cost(run, args)?;
    run.allocate(url.query.len() * 40)?;
    let mut values: BTreeMap<String, Vec<Value<'a>>> = BTreeMap::new();
    for pair in url.query.split('&').filter(|pair| !pair.is_empty()) {
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        // Like Kubernetes, skip a parameter whose key or value cannot be decoded.
        if let (Some(key), Some(value)) =
            (decode_query_component(key), decode_query_component(value))
        {
            values.entry(key).or_default().push(Value::Text(Shared::Owned(value.into())));
        }
    }
    let entries = values.into_iter().map(|(key, values)| {
        (Key::Text(Shared::Owned(key.into())), Value::List(List::new(values)))
    });
    Ok(Value::Map(Map::new(entries.collect())))
}

/// Decodes the key or the value of a query parameter. Returns `None` if `text` contains an invalid
/// escape or a `;`.
fn decode_query_component(text: &str) -> Option<String> {
    if text.contains(';') {
        return None;
    }
    let bytes = percent_decode(&text.replace('+', " "), |_| true).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}
