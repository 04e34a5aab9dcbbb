//! Adds a cluster to a kubeconfig, or renews it there.
//!
//! Cluster and context are named `skiff`, the user `skiff-admin`. If other entries have one of
//! these names, `skiff-2` is next. The CA tells this cluster from others.

use anyhow::{Context, bail, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value, json};
use skiff_apiserver::pki::Issued;

/// A cluster, and credentials for it.
pub(super) struct Access {
    pub(super) server: String,
    /// The name to verify, if the server's certificate lacks the host of `server`.
    pub(super) server_name: Option<&'static str>,
    pub(super) ca_pem: String,
    pub(super) identity: Issued,
}

/// The kubeconfig `present`, which may be null, with `access` as its current context.
pub(super) fn merge(present: Value, access: &Access) -> anyhow::Result<Value> {
    let (mut name, mut number) = ("skiff".to_owned(), 1);
    while !is_usable(&present, &name, &access.ca_pem) {
        number += 1;
        name = format!("skiff-{number}");
    }
    let mut file = match present {
        Value::Null => Map::new(),
        Value::Object(file) => file,
        _ => bail!("it is not a YAML mapping"),
    };
    file.entry("apiVersion").or_insert("v1".into());
    ensure!(*file.entry("kind").or_insert("Config".into()) == "Config", "its kind is not Config");
    let user = user_of(&name);
    let data = |pem: &str| Some(STANDARD.encode(pem));
    for (kind, name, field, value) in [
        ("cluster", &name, "server", Some(access.server.clone())),
        ("cluster", &name, "tls-server-name", access.server_name.map(str::to_owned)),
        ("cluster", &name, "certificate-authority-data", data(&access.ca_pem)),
        ("user", &user, "client-certificate-data", data(&access.identity.certificate_pem)),
        ("user", &user, "client-key-data", data(&access.identity.key_pem)),
        ("context", &name, "cluster", Some(name.clone())),
        ("context", &name, "user", Some(user.clone())),
    ] {
        let entry = ensure_entry(&mut file, kind, name)
            .with_context(|| format!("its list of {kind}s is malformed"))?;
        match value {
            Some(value) => entry.insert(field.to_owned(), value.into()),
            None => entry.remove(field),
        };
    }
    file.insert("current-context".to_owned(), name.into());
    Ok(file.into())
}

fn user_of(name: &str) -> String {
    format!("{name}-admin")
}

/// Whether the entries of this name are missing, or are from an earlier run for this cluster.
fn is_usable(file: &Value, name: &str, ca_pem: &str) -> bool {
    let find = |kind: &str, name: &str| {
        let list = file[format!("{kind}s")].as_array()?;
        list.iter().find(|entry| entry["name"] == name).map(|entry| entry[kind].clone())
    };
    // A renewal of the CA appends a certificate.
    let is_ours = find("cluster", name).map(|cluster| {
        let known = cluster["certificate-authority-data"].as_str().and_then(skiff_json::base64);
        known.is_some_and(|known| !known.is_empty() && ca_pem.as_bytes().starts_with(&known))
    });
    let user = user_of(name);
    match find("context", name) {
        Some(context) => {
            is_ours == Some(true) && context["cluster"] == name && context["user"] == user
        }
        None => is_ours != Some(false) && find("user", &user).is_none(),
    }
}

fn ensure_entry<'a>(
    file: &'a mut Map<String, Value>,
    kind: &str,
    name: &str,
) -> Option<&'a mut Map<String, Value>> {
    let list = file.entry(format!("{kind}s")).or_insert(Value::Null);
    // kubectl writes null for an empty list.
    if list.is_null() {
        *list = json!([]);
    }
    let list = list.as_array_mut()?;
    if list.iter().all(|entry| entry["name"] != name) {
        list.push(json!({"name": name, kind: {}}));
    }
    list.iter_mut().find(|entry| entry["name"] == name)?.get_mut(kind)?.as_object_mut()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn access(ca: &str) -> Access {
        let identity = Issued { certificate_pem: ca.into(), key_pem: "key".into() };
        Access { server: "https://a".into(), server_name: None, ca_pem: ca.into(), identity }
    }

    #[test]
    fn only_this_clusters_entries_change() {
        let mut first = merge(json!({"users": null, "own": 1}), &access("one")).unwrap();
        first["contexts"][0]["context"]["namespace"] = "web".into();
        assert_eq!(merge(first.clone(), &access("one")).unwrap(), first);

        let renewed = merge(first.clone(), &access("one, renewed")).unwrap();
        assert_eq!(renewed["contexts"], first["contexts"]);
        assert_ne!(renewed["users"][0], first["users"][0]);

        let both = merge(first.clone(), &access("two")).unwrap();
        assert_eq!((&both["current-context"], &both["own"]), (&json!("skiff-2"), &json!(1)));
        for list in ["clusters", "users", "contexts"] {
            assert_eq!(both[list][0], first[list][0]);
        }
    }

    #[test]
    fn other_files_are_refused() {
        for file in [json!("text"), json!({"kind": "Pod"}), json!({"users": 1})] {
            assert!(merge(file.clone(), &access("one")).is_err(), "{file}");
        }
    }
}
