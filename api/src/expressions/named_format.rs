//! CEL functions that validate a string against a named format, such as
//! `format.dns1123Label().validate(name)`.

use jiff::civil::Date;
use skiff_cel::{Fault, Function, Opaque, Overload, Sig, Value, global, method, named_format};

use crate::validation::names::{self, NameForm};

const CEL_TYPE_NAME: &str = "kubernetes.NamedFormat";
const FORMAT: Sig = Sig::Opaque(CEL_TYPE_NAME);
const NO_ARGUMENTS: &[Overload] = &[global(&[], FORMAT)];

/// Defines the CEL function `format.NAME()`, which returns the format of that name.
macro_rules! format {
    ($name:literal) => {
        Function {
            name: concat!("format.", $name),
            overloads: NO_ARGUMENTS,
            body: |run, _| {
                run.charge(1)?;
                format_by_name($name).map(Value::opaque).ok_or(Fault::NoSuchOverload)
            },
        }
    };
}

pub(super) const FUNCTIONS: &[Function] = &[
    Function {
        name: "format.named",
        overloads: &[global(&[Sig::Text], Sig::Optional(&FORMAT))],
        body: |run, args| {
            run.charge(1)?;
            let name = args.first().and_then(Value::as_str).ok_or(Fault::NoSuchOverload)?;
            let format = format_by_name(name).map(|format| Value::some(Value::opaque(format)));
            Ok(format.unwrap_or(Value::Optional(None)))
        },
    },
    Function {
        name: "validate",
        overloads: &[
            method(&[FORMAT, Sig::Text], Sig::Optional(&Sig::List(&Sig::Text))).costs(named_format)
        ],
        body: |run, args| {
            let [format, text] = args else { return Err(Fault::NoSuchOverload) };
            let format = format.downcast::<NamedFormat>().ok_or(Fault::NoSuchOverload)?;
            let text = text.as_str().ok_or(Fault::NoSuchOverload)?;
            // Add the cost of this validation to the CEL expression's total cost. It costs as much
            // as matching `text` against a regular expression of 40 characters.
            run.read(text, 10.0)?;
            run.allocate(text.len().min(4096))?;
            let errors = (format.validate)(text);
            if errors.is_empty() {
                return Ok(Value::Optional(None));
            }
            let mut items = Vec::with_capacity(errors.len());
            for error in errors {
                items.push(Value::new_text(run, &error)?);
            }
            Ok(Value::some(Value::list(run, items)?))
        },
    },
    format!("dns1123Label"),
    format!("dns1123Subdomain"),
    format!("dns1035Label"),
    format!("qualifiedName"),
    format!("dns1123LabelPrefix"),
    format!("dns1123SubdomainPrefix"),
    format!("dns1035LabelPrefix"),
    format!("labelValue"),
    format!("uri"),
    format!("uuid"),
    format!("byte"),
    format!("date"),
    format!("datetime"),
];

#[derive(Debug)]
struct NamedFormat {
    name: &'static str,
    validate: fn(&str) -> Vec<String>,
}

impl Opaque for NamedFormat {
    fn type_name(&self) -> &'static str {
        CEL_TYPE_NAME
    }

    fn equals(&self, other: &dyn Opaque) -> bool {
        other.downcast::<NamedFormat>().is_some_and(|other| other.name == self.name)
    }
}

fn format_by_name(name: &str) -> Option<NamedFormat> {
    let format = |name, validate| Some(NamedFormat { name, validate });
    match name {
        "dns1123Label" => format("dns1123Label", names::dns1123_label),
        "dns1123Subdomain" => format("dns1123Subdomain", names::dns1123_subdomain),
        "dns1035Label" => format("dns1035Label", names::dns1035_label),
        "qualifiedName" => format("qualifiedName", names::qualified_name),
        "dns1123LabelPrefix" => {
            format("dns1123LabelPrefix", |text| names::label_name(text, NameForm::Prefix))
        }
        "dns1123SubdomainPrefix" => {
            format("dns1123SubdomainPrefix", |text| names::subdomain_name(text, NameForm::Prefix))
        }
        "dns1035LabelPrefix" => {
            format("dns1035LabelPrefix", |text| names::service_name(text, NameForm::Prefix))
        }
        "labelValue" => format("labelValue", names::label_value),
        "uri" => format("uri", |text| {
            Vec::from_iter(skiff_cel::check_request_uri(text).err().map(|error| error.to_string()))
        }),
        "uuid" => format("uuid", |text| error_if(!is_uuid(text), "does not match the UUID format")),
        "byte" => format("byte", |text| error_if(!is_base64(text), "invalid base64")),
        "date" => format("date", |text| error_if(!is_date(text), "invalid date")),
        "datetime" => format("datetime", |text| {
            let valid =
                text.as_bytes().get(10) == Some(&b'T') && text.parse::<jiff::Timestamp>().is_ok();
            error_if(!valid, "invalid datetime")
        }),
        _ => None,
    }
}

fn error_if(invalid: bool, message: &str) -> Vec<String> {
    if invalid { vec![message.to_owned()] } else { Vec::new() }
}

fn is_uuid(text: &str) -> bool {
    let digits: String = text.chars().filter(|c| *c != '-').collect();
    matches!(text.len(), 32 | 36)
        && digits.len() == 32
        && digits.bytes().all(|b| b.is_ascii_hexdigit())
}

fn is_base64(text: &str) -> bool {
    let digits = text.trim_end_matches('=');
    let valid = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'+' | b'/');
    !text.is_empty()
        && text.len().is_multiple_of(4)
        && text.len() - digits.len() <= 2
        && digits.bytes().all(valid)
}

fn is_date(text: &str) -> bool {
    text.len() == 10 && text.parse::<Date>().is_ok()
}
