//! CEL's functions that parse and compare semantic versions, such as `1.2.3`.

use std::cmp::Ordering;

use semver::Version;

use super::Sig::{Bool, Int, Text};
use super::{Function, Overload, Sig, global, method};
use crate::run::{Fault, Run};
use crate::value::{Opaque, Value};

const SEMVER: Sig = Sig::Opaque("kubernetes.Semver");
const VERSION_PART_OVERLOADS: &[Overload] = &[method(&[SEMVER], Int)];

pub(super) const FUNCTIONS: &[Function] = &[
    Function {
        name: "semver",
        overloads: &[global(&[Text], SEMVER), global(&[Text, Bool], SEMVER)],
        body: |run, args| {
            parse_version_argument(run, args)?
                .map(Value::opaque)
                .map_err(|err| Fault::new(err.to_string()))
        },
    },
    Function {
        name: "isSemver",
        overloads: &[global(&[Text], Bool), global(&[Text, Bool], Bool)],
        body: |run, args| Ok(Value::Bool(parse_version_argument(run, args)?.is_ok())),
    },
    Function {
        name: "isGreaterThan",
        overloads: &[method(&[SEMVER, SEMVER], Bool)],
        body: |run, args| Ok(Value::Bool(compare_versions(run, args)?.is_gt())),
    },
    Function {
        name: "isLessThan",
        overloads: &[method(&[SEMVER, SEMVER], Bool)],
        body: |run, args| Ok(Value::Bool(compare_versions(run, args)?.is_lt())),
    },
    Function {
        name: "compareTo",
        overloads: &[method(&[SEMVER, SEMVER], Int)],
        body: |run, args| Ok(Value::Int(compare_versions(run, args)? as i64)),
    },
    Function {
        name: "major",
        overloads: VERSION_PART_OVERLOADS,
        body: |run, args| get_version_part(run, args, |version| version.major),
    },
    Function {
        name: "minor",
        overloads: VERSION_PART_OVERLOADS,
        body: |run, args| get_version_part(run, args, |version| version.minor),
    },
    Function {
        name: "patch",
        overloads: VERSION_PART_OVERLOADS,
        body: |run, args| get_version_part(run, args, |version| version.patch),
    },
];

/// A semantic version. Comparisons ignore its build metadata, which is the part after `+`.
#[derive(Debug)]
struct Semver(Version);

impl Opaque for Semver {
    fn type_name(&self) -> &'static str {
        "kubernetes.Semver"
    }

    fn text_bytes(&self) -> usize {
        self.0.pre.len()
    }

    fn equals(&self, other: &dyn Opaque) -> bool {
        other.downcast::<Semver>().is_some_and(|other| self.0.cmp_precedence(&other.0).is_eq())
    }
}

/// Parses the first argument as a semantic version. If the second argument is `true`, the text is
/// normalized first. The outer `Result` fails for wrong argument types or an exceeded limit. The
/// inner `Result` fails for an invalid version.
fn parse_version_argument(
    run: &mut Run,
    args: &[Value<'_>],
) -> Result<Result<Semver, semver::Error>, Fault> {
    let (text, lenient) = match args {
        [Value::Text(text)] => (text, false),
        [Value::Text(text), Value::Bool(lenient)] => (text, *lenient),
        _ => return Err(Fault::NoSuchOverload),
    };
    run.read(text, 1.0)?;
    run.allocate(text.len() * 2)?;
    let parsed =
        if lenient { Version::parse(&normalize_version(text)) } else { Version::parse(text) };
    Ok(parsed.map(Semver))
}

/// Removes a leading `v` and leading zeros from a version, and adds missing numbers. For example,
/// `v01.2` becomes `1.2.0`.
fn normalize_version(text: &str) -> String {
    let text = text.strip_prefix('v').unwrap_or(text);
    let mut parts: Vec<String> = text
        .splitn(3, '.')
        .map(|part| {
            let trimmed = part.trim_start_matches('0');
            let needs_zero = !trimmed.starts_with(|c: char| c.is_ascii_digit());
            if part.len() > 1 && needs_zero {
                format!("0{trimmed}")
            } else if part.len() > 1 {
                trimmed.to_owned()
            } else {
                part.to_owned()
            }
        })
        .collect();
    // Fill in missing numbers, so that `1.2` becomes `1.2.0`. A short version with a suffix, such
    // as `1.2-alpha`, is invalid. It is left as it is, so that the parser rejects it.
    if !parts.last().is_some_and(|last| last.contains(['+', '-'])) {
        while parts.len() < 3 {
            parts.push("0".to_owned());
        }
    }
    parts.join(".")
}

fn compare_versions(run: &mut Run, args: &[Value<'_>]) -> Result<Ordering, Fault> {
    let [a, b] = args else { return Err(Fault::NoSuchOverload) };
    let a: &Semver = a.downcast().ok_or(Fault::NoSuchOverload)?;
    let b: &Semver = b.downcast().ok_or(Fault::NoSuchOverload)?;
    run.charge(1)?;
    run.work(a.text_bytes() + b.text_bytes())?;
    Ok(a.0.cmp_precedence(&b.0))
}

fn get_version_part<'a>(
    run: &mut Run,
    args: &[Value<'a>],
    part: fn(&Version) -> u64,
) -> Result<Value<'a>, Fault> {
    run.charge(1)?;
    let version = args.first().and_then(|value| value.downcast::<Semver>());
    let number = part(&version.ok_or(Fault::NoSuchOverload)?.0);
    Ok(Value::Int(i64::try_from(number).unwrap_or(i64::MAX)))
}
