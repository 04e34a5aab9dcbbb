//! Type-checks the expressions of a ValidatingAdmissionPolicy against the kinds that it matches.
//!
//! Type errors become warnings in the policy's status, and do not reject the policy. A policy can
//! match several kinds, and an expression may first test which kind it has received.

use std::sync::Arc;

use serde_json::{Value, json};
use skiff_cel::{Type, escape};

use super::admission::{self, Options};
use crate::catalogue::Resource;
use crate::custom::rules::field_types;
use crate::shape::{Shape, Struct};
use crate::untyped::items;

/// One policy is type-checked against at most this many kinds.
const MAX_CHECKED_KINDS: usize = 10;

/// Maximum number of catalogue lookups for one policy. A rule needs one lookup for each combination
/// of its API groups, versions and resources.
const MAX_LOOKUPS: usize = 10_000;

/// Type checking stops when the warnings exceed this many bytes. Warnings can be long, because each
/// warning quotes its expression many times.
const MAX_WARNING_BYTES: usize = 256 << 10;

/// Type-checks the expressions of a ValidatingAdmissionPolicy, and returns the policy's new
/// `status` field. That status reports the type errors as warnings, for the policy's current
/// generation. `find` looks up a resource by its group, version and plural name.
pub fn status(
    policy: &Value,
    find: impl Fn(&str, &str, &str) -> Option<&'static Resource>,
) -> Value {
    let spec = &policy["spec"];
    let types: Vec<(String, Type)> = matched_resources(spec, find)
        .iter()
        .filter_map(|resource| {
            let prefix = if resource.group.is_empty() { "/" } else { "" };
            let kind = format!("{prefix}{}, Kind={}", resource.api_version(), resource.kind);
            Some((kind, object_type(resource)?))
        })
        .collect();
    let environments: Vec<_> =
        types.iter().map(|(kind, ty)| (kind, policy_environment(spec, ty))).collect();
    let mut warnings = Vec::new();
    let mut warning_bytes = 0;
    for (index, validation) in items(&spec["validations"]).iter().enumerate() {
        for field in ["expression", "messageExpression"] {
            let source = validation[field].as_str().unwrap_or_default();
            if source.is_empty() || warning_bytes > MAX_WARNING_BYTES {
                continue;
            }
            let problem = |(kind, env): &(&String, skiff_cel::Env)| {
                Some(format!("{kind}: {}\n", env.compile(source).err()?))
            };
            let problems: Vec<String> = environments.iter().filter_map(problem).collect();
            warning_bytes += problems.iter().map(String::len).sum::<usize>();
            if !problems.is_empty() {
                warnings.push(json!({
                    "fieldRef": format!("spec.validations[{index}].{field}"),
                    "warning": problems.join("\n"),
                }));
            }
        }
    }
    let type_checking =
        if warnings.is_empty() { json!({}) } else { json!({ "expressionWarnings": warnings }) };
    json!({
        "observedGeneration": policy["metadata"]["generation"],
        "typeChecking": type_checking,
    })
}

/// Returns the resources that the policy's `resourceRules` list by name. The wildcard `*` selects
/// no resource here.
fn matched_resources(
    spec: &Value,
    find: impl Fn(&str, &str, &str) -> Option<&'static Resource>,
) -> Vec<&'static Resource> {
    let mut resources: Vec<&'static Resource> = Vec::new();
    let mut lookups = 0;
    for rule in items(&spec["matchConstraints"]["resourceRules"]) {
        let strings =
            |key: &str| items(&rule[key]).iter().filter_map(Value::as_str).collect::<Vec<_>>();
        let groups = strings("apiGroups");
        let versions = strings("apiVersions");
        let plurals = strings("resources");
        if plurals.is_empty() || groups.contains(&"*") || versions.contains(&"*") {
            continue;
        }
        for group in &groups {
            for version in &versions {
                for plural in &plurals {
                    lookups += 1;
                    if lookups > MAX_LOOKUPS {
                        return resources;
                    }
                    if let Some(resource) = find(group, version, plural)
                        && !resources.iter().any(|other| std::ptr::eq(*other, resource))
                        && resources.len() < MAX_CHECKED_KINDS
                    {
                        resources.push(resource);
                    }
                }
            }
        }
    }
    resources
}

fn policy_environment(spec: &Value, object: &Type) -> skiff_cel::Env {
    let mut options = Options {
        object: Some(object.clone()),
        params: spec["paramKind"].is_object(),
        authorizer: true,
        ..Options::default()
    };
    for variable in items(&spec["variables"]) {
        let text = |field: &str| variable[field].as_str().unwrap_or_default();
        // Ignore compile errors here. The variable then gets the type `dyn`, so that it causes no
        // further errors in the expressions that use it.
        let _ = options.declare(text("name"), text("expression"));
    }
    admission::env(&options)
}

/// Returns the CEL type of a resource's objects, or `None` if the type is unknown.
fn object_type(resource: &Resource) -> Option<Type> {
    let Some(kind) = resource.behaviour.custom() else {
        return Some(cel_type_of_struct(resource.behaviour.shape()?, &mut Vec::new()));
    };
    let schema = kind.definition().raw_schema(resource.version)?;
    let mut fields = field_types(&schema);
    // Every object has `apiVersion`, `kind` and `metadata` with fixed types, whatever its schema
    // says.
    fields.retain(|(name, _)| !matches!(name.as_str(), "apiVersion" | "kind" | "metadata"));
    let metadata = cel_type_of_struct(Struct::named("meta.v1.ObjectMeta")?, &mut Vec::new());
    fields.extend([
        ("apiVersion".to_owned(), Type::Text),
        ("kind".to_owned(), Type::Text),
        ("metadata".to_owned(), metadata),
    ]);
    Some(Type::Record(Arc::new(fields)))
}

fn cel_type_of_struct(shape: &'static Struct, enclosing_types: &mut Vec<&'static str>) -> Type {
    if enclosing_types.contains(&shape.name) {
        // This type contains itself, as a JSON schema does. Use `dyn` to stop the recursion.
        return Type::Dyn;
    }
    enclosing_types.push(shape.name);
    let mut fields = Vec::new();
    for field in &shape.fields {
        let ty = cel_type_of_shape(field.shape(), enclosing_types);
        if let Some(escaped) = escape(field.name).filter(|escaped| *escaped != field.name) {
            fields.push((escaped, ty.clone()));
        }
        fields.push((field.name.to_owned(), ty));
    }
    enclosing_types.pop();
    Type::Record(Arc::new(fields))
}

fn cel_type_of_shape(shape: Shape, enclosing_types: &mut Vec<&'static str>) -> Type {
    match shape {
        Shape::String => Type::Text,
        Shape::Bool => Type::Bool,
        Shape::Int32 | Shape::Int64 => Type::Int,
        Shape::Struct(shape) => cel_type_of_struct(shape, enclosing_types),
        Shape::List(item) => Type::list(cel_type_of_shape(item.shape(), enclosing_types)),
        Shape::Map(value) => {
            Type::map(Type::Text, cel_type_of_shape(value.shape(), enclosing_types))
        }
        // All other field types, such as times and bytes, become `dyn`, which CEL does not
        // type-check. Policies receive such values as JSON strings, so CEL's own types for times
        // and bytes would be wrong.
        _ => Type::Dyn,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalogue;

    #[test]
    fn warnings_name_expression_and_kind() {
        let policy = |expression: &str| {
            json!({"metadata": {"generation": 3}, "spec": {
                "matchConstraints": {"resourceRules": [{
                    "apiGroups": ["apps"], "apiVersions": ["v1"], "operations": ["CREATE"],
                    "resources": ["deployments", "deployments/scale", "nothing"],
                }]},
                "variables": [{"name": "spec", "expression": "object.spec"}],
                "validations": [{"expression": "true"}, {"expression": expression}],
            }})
        };
        let cases = [
            ("variables.spec.replicas <= 5 && object.metadata.namespace != ''", None),
            (
                "object.spec.template.spec.containers.all(c, c.image.startsWith('a') && !has(c.resources.limits.cpu))",
                None,
            ),
            (
                "object.metadata.creationTimestamp == '' || \
                 object.spec.strategy.rollingUpdate.maxSurge == 1",
                None,
            ),
            (
                "object.spec.replicas > '1'",
                Some("found no matching overload for '_>_' applied to '(int, string)'"),
            ),
            ("variables.spec.replica == 1", Some("undefined field 'replica'")),
        ];
        for (expression, problem) in cases {
            let status = status(&policy(expression), catalogue::find);
            assert_eq!(status["observedGeneration"], 3);
            let warnings = &status["typeChecking"]["expressionWarnings"];
            let Some(problem) = problem else {
                assert!(warnings.is_null(), "{expression}: {warnings}");
                continue;
            };
            assert_eq!(warnings.as_array().map(Vec::len), Some(1));
            assert_eq!(warnings[0]["fieldRef"], "spec.validations[1].expression");
            let text = warnings[0]["warning"].as_str().unwrap();
            assert!(text.starts_with("apps/v1, Kind=Deployment: ERROR: <input>:1:"), "{text}");
            assert!(text.contains(problem), "{text}");
        }
    }
}
