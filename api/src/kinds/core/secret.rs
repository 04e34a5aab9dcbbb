//! Defaults, validation and table columns of the Secret kind, which stores confidential key-value
//! pairs.

use std::collections::BTreeMap;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use serde_json::Value;

use crate::catalogue::{Part, Resource, Typed, Validate};
use crate::field::{Errors, Path, fill_text, text};
use crate::kinds::core::config_map::{
    IMMUTABLE_OBJECT_MESSAGE, MAX_BYTES, count_json_object_keys, reject_unsetting_immutable,
};
use crate::table::{self, AGE, Column, NAME, Printer};
use crate::validation::names;

pub(crate) const ENTRY: Resource = Resource {
    kind: "Secret",
    plural: "secrets",
    singular: "secret",
    encrypted: true,
    behaviour: &Typed::<Secret> {
        default: Some(set_defaults),
        printer: &PRINTER,
        selectable: &["type"],
        ..Typed::with_validation()
    },
    ..Resource::BASE
};

/// Sets the default type of a Secret, and moves the entries of the write-only field `stringData`
/// into `data`.
fn set_defaults(secret: &mut Secret) {
    fill_text(&mut secret.type_, "Opaque");
    if let Some(texts) = secret.string_data.take() {
        let data = secret.data.get_or_insert_default();
        data.extend(texts.into_iter().map(|(key, text)| (key, ByteString(text.into_bytes()))));
    }
}

impl Validate for Secret {
    fn validate(errors: &mut Errors, secret: &Self) {
        let path = Path::root("data");
        let empty = BTreeMap::new();
        let data = secret.data.as_ref().unwrap_or(&empty);
        for key in data.keys() {
            errors.check_format(&path.key(key), key, names::config_key);
        }
        errors.check_max_bytes(&path, data.values().map(|value| value.0.len()).sum(), MAX_BYTES);
        let require = |errors: &mut Errors, key: &str| {
            let value = data.get(key);
            if value.is_none() {
                errors.required(&path.key(key), "");
            }
            value
        };
        match text(&secret.type_) {
            "kubernetes.io/service-account-token" => {
                let annotations_path = Path::root("metadata.annotations");
                let key = "kubernetes.io/service-account.name";
                let annotations = secret.metadata.annotations.as_ref();
                let account_name = annotations.and_then(|annotations| annotations.get(key));
                if account_name.is_none_or(String::is_empty) {
                    errors.required(&annotations_path.key(key), "");
                }
            }
            "kubernetes.io/dockercfg" => {
                if let Some(value) = require(errors, ".dockercfg") {
                    validate_json_value(errors, value, &path.key(".dockercfg"));
                }
            }
            "kubernetes.io/dockerconfigjson" => {
                if let Some(value) = require(errors, ".dockerconfigjson") {
                    validate_json_value(errors, value, &path.key(".dockerconfigjson"));
                }
            }
            "kubernetes.io/basic-auth"
                if !data.contains_key("username") && !data.contains_key("password") =>
            {
                for key in ["username", "password"] {
                    errors.required(&path.key(key), "");
                }
            }
            "kubernetes.io/ssh-auth"
                if data.get("ssh-privatekey").is_none_or(|key| key.0.is_empty()) =>
            {
                errors.required(&path.key("ssh-privatekey"), "");
            }
            "kubernetes.io/tls" => {
                for key in ["tls.crt", "tls.key"] {
                    require(errors, key);
                }
            }
            _ => {}
        }
    }

    /// Checks an update of a Secret. The type can never change. If the stored Secret sets
    /// `immutable`, its data cannot change either.
    fn validate_update(errors: &mut Errors, new: &Self, old: &Self, _: Part) {
        errors.immutable(&Path::root("type"), &new.type_, &old.type_);
        if old.immutable == Some(true) {
            reject_unsetting_immutable(errors, new.immutable);
            if new.data.iter().flatten().ne(old.data.iter().flatten()) {
                errors.forbidden(&Path::root("data"), IMMUTABLE_OBJECT_MESSAGE);
            }
        }
        Self::validate(errors, new);
    }
}

/// Checks that a value of a Secret is a JSON object or `null`. The error shows a placeholder
/// instead of the confidential value.
fn validate_json_value(errors: &mut Errors, value: &ByteString, path: &Path<'_>) {
    if let Err(error) = serde_json::from_slice::<Option<serde_json::Map<String, Value>>>(&value.0) {
        errors.invalid(path, "<secret contents redacted>", error.to_string());
    }
}

static PRINTER: Printer = Printer {
    columns: &[
        NAME,
        Column::text("Type", "What the secret is for."),
        Column::integer("Data", "Number of keys."),
        AGE,
    ],
    row: |object, now| {
        vec![
            table::name(object),
            object["type"].clone(),
            count_json_object_keys(&object["data"]).into(),
            table::age(object, now),
        ]
    },
};

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kinds::testing::{Kind, row};

    #[test]
    fn string_data_overrides_data() {
        let object = json!({"data": {"a": "eA=="}, "stringData": {"a": "y", "b": "z"}});
        let mut object: Secret = serde_json::from_value(object).unwrap();
        set_defaults(&mut object);
        let object = serde_json::to_value(object).unwrap();
        assert_eq!(object["type"], "Opaque");
        assert_eq!(object["data"], json!({"a": "eQ==", "b": "eg=="}));
        assert_eq!(object["stringData"], json!(null));
    }

    #[test]
    fn secrets() {
        let kind = Kind::<Secret> {
            minimal: json!({"metadata": {"name": "s", "namespace": "dev"}, "data": {"a": "eA=="}}),
            default: set_defaults,
        };
        kind.assert_create_cases(&[
            ("/data/a b", json!("eA=="), &["data[a b]: Invalid: a valid config key"]),
            (
                "/type",
                json!("kubernetes.io/tls"),
                &["data[tls.crt]: Required", "data[tls.key]: Required"],
            ),
            (
                "/type",
                json!("kubernetes.io/basic-auth"),
                &["data[username]: Required", "data[password]: Required"],
            ),
            ("/type", json!("kubernetes.io/ssh-auth"), &["data[ssh-privatekey]: Required"]),
            (
                "/type",
                json!("kubernetes.io/dockerconfigjson"),
                &["data[.dockerconfigjson]: Required"],
            ),
            (
                "/type",
                json!("kubernetes.io/service-account-token"),
                &["metadata.annotations[kubernetes.io/service-account.name]: Required"],
            ),
        ]);
        kind.assert_create_errors(
            &[
                ("/type", json!("kubernetes.io/dockerconfigjson")),
                ("/stringData", json!({".dockerconfigjson": "{"})),
            ],
            &["data[.dockerconfigjson]: Invalid"],
        );
        kind.assert_update_cases(
            Part::Main,
            &[
                ("/data/a", json!("eQ=="), &[]),
                ("/type", json!("mine"), &["type: Invalid: field is immutable"]),
            ],
        );
        kind.assert_update_cases_from(
            &[("/immutable", json!(true))],
            Part::Main,
            &[("/data/a", json!("eQ=="), &["data: Forbidden: field is immutable when"])],
        );
    }

    #[test]
    fn prints_columns() {
        let object = json!({"type": "Opaque", "data": {"a": ""}});
        assert_eq!(row(&ENTRY, object), "x | Opaque | 1 | 5m");
    }
}
