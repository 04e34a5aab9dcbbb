//! Writes and reads kubeconfig files with embedded certificates and keys.

use std::path::Path;
use std::{fs, io};

use base64::{Engine, engine::general_purpose::STANDARD as BASE64};
use serde_json::{Value, json};
use skiff_api::kubeconfig::{CLUSTERS, List, USERS};

use super::{Issued, PkiError, sec1};

/// Name of the administrator's kubeconfig in the directory of a master or a lab.
pub const FILE: &str = "admin.kubeconfig";
/// The name of the cluster entry in `admin.kubeconfig`.
pub const CLUSTER: &str = "skiff";
/// The name of the administrator's user entry in `admin.kubeconfig`.
pub const ADMIN: &str = "kubernetes-admin";

/// One cluster and one user from a kubeconfig file. The parser takes the entries `skiff` and
/// `kubernetes-admin` if both exist. Otherwise, it takes the entries of the current context.
#[derive(Clone)]
pub struct Kubeconfig {
    /// URL of the API server.
    pub server: String,
    /// The certificate of the CA that signed the server's certificate, in PEM format.
    pub ca_pem: String,
    /// The user's certificate and key.
    pub identity: Issued,
}

/// The reason why the text of a kubeconfig file cannot be parsed.
#[derive(Debug, thiserror::Error)]
pub enum KubeconfigError {
    /// The file is not YAML.
    #[error(transparent)]
    Yaml(#[from] skiff_text::yaml::Error),
    /// A field is missing.
    #[error("the kubeconfig has no {0}")]
    Missing(&'static str),
}

impl std::str::FromStr for Kubeconfig {
    type Err = KubeconfigError;

    fn from_str(text: &str) -> Result<Self, KubeconfigError> {
        let explain = |error| skiff_text::yaml::mistakes::in_text(text).unwrap_or(error);
        let file = skiff_text::yaml::read(text).map_err(explain)?;
        let missing = KubeconfigError::Missing;
        let current_or_first =
            |list: List| list.current(&file).unwrap_or(&file[list.name][0][list.kind]);
        let skiff_entries = CLUSTERS.get(&file, CLUSTER).zip(USERS.get(&file, ADMIN));
        let (cluster, user) =
            skiff_entries.unwrap_or_else(|| (current_or_first(CLUSTERS), current_or_first(USERS)));
        let decode_pem = |entry: &Value, field: &'static str| {
            let bytes = entry[field].as_str().and_then(|text| BASE64.decode(text).ok());
            bytes.and_then(|bytes| String::from_utf8(bytes).ok()).ok_or(missing(field))
        };
        Ok(Self {
            server: cluster["server"].as_str().ok_or(missing("server"))?.to_owned(),
            ca_pem: decode_pem(cluster, "certificate-authority-data")?,
            identity: Issued {
                certificate_pem: decode_pem(user, "client-certificate-data")?,
                key_pem: decode_pem(user, "client-key-data")?,
            },
        })
    }
}

/// Reads a kubeconfig file with all its fields. Returns `Value::Null` if the file is missing or
/// empty.
pub fn read(path: &Path) -> io::Result<Value> {
    if !path.try_exists()? {
        return Ok(Value::Null);
    }
    if !path.is_file() {
        return Err(io::Error::other("the kubeconfig is not a regular file"));
    }
    let text = skiff_text::yaml::decode(&fs::read(path)?).map_err(io::Error::other)?;
    // Reject duplicate keys. They appear if a user has joined two kubeconfigs with `cat`, and
    // merging into such a file would keep only the last value of each key.
    skiff_text::yaml::read_settings(&text).map_err(|error| {
        io::Error::other(skiff_text::yaml::mistakes::in_text(&text).unwrap_or(error))
    })?;
    let file = skiff_text::yaml::read(&text).map_err(io::Error::other)?;
    let is_kubeconfig = file.is_object() && file.get("kind").is_none_or(|kind| kind == "Config");
    if file.is_null() || is_kubeconfig {
        return Ok(file);
    }
    Err(io::Error::other("the file is not a kubeconfig"))
}

/// Returns whether a kubeconfig's `cluster` entry trusts the CA in `ca_pem`.
///
/// A CA's PEM text contains its original certificate, followed by any renewed certificates. Each
/// master renews on its own, so the renewed certificates can differ. Therefore only the original
/// certificate is compared.
pub fn trusts(cluster: &Value, ca_pem: &str) -> bool {
    let entry_ca =
        cluster["certificate-authority-data"].as_str().and_then(skiff_text::json::base64);
    let entry_ca = entry_ca.and_then(|pem| String::from_utf8(pem).ok()).unwrap_or_default();
    entry_ca.split("-----END").next().is_some_and(|first_certificate| {
        !first_certificate.is_empty() && ca_pem.starts_with(first_certificate)
    })
}

/// Renders a kubeconfig with one cluster, one user and one context.
pub fn render(
    server: &str,
    ca_pem: &str,
    user: &str,
    identity: &Issued,
) -> Result<String, PkiError> {
    let context = format!("{user}@skiff");
    let config = json!({
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{
            "name": "skiff",
            "cluster": { "server": server, "certificate-authority-data": BASE64.encode(ca_pem) },
        }],
        "users": [{
            "name": user,
            "user": {
                "client-certificate-data": BASE64.encode(&identity.certificate_pem),
                "client-key-data": BASE64.encode(sec1::pkcs8_to_sec1_pem(&identity.key_pem)),
            },
        }],
        "contexts": [{ "name": context, "context": { "cluster": "skiff", "user": user } }],
        "current-context": context,
        "preferences": {},
    });
    Ok(skiff_text::yaml::write(&config)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kube_parses_rendered_files() {
        let identity = Issued { certificate_pem: "cert".into(), key_pem: "key".into() };
        let text = render("https://127.0.0.1:6443", "ca", "kubernetes-admin", &identity).unwrap();
        let config = kube::config::Kubeconfig::from_yaml(&text).unwrap();
        assert_eq!(config.current_context.as_deref(), Some("kubernetes-admin@skiff"));
        let cluster = config.clusters[0].cluster.clone().unwrap();
        assert_eq!(cluster.server.as_deref(), Some("https://127.0.0.1:6443"));
        assert_eq!(cluster.certificate_authority_data.as_deref(), Some("Y2E="));
    }

    #[test]
    fn parse_reverses_render() {
        let identity = Issued { certificate_pem: "cert".into(), key_pem: "key".into() };
        let text = render("https://127.0.0.1:6443", "ca", "kubernetes-admin", &identity).unwrap();
        let parsed: Kubeconfig = text.parse().unwrap();
        assert_eq!(
            (parsed.server.as_str(), parsed.ca_pem.as_str()),
            ("https://127.0.0.1:6443", "ca")
        );
        let Issued { certificate_pem, key_pem } = parsed.identity;
        assert_eq!((certificate_pem.as_str(), key_pem.as_str()), ("cert", "key"));

        let missing_field = |text: &str| match text.parse::<Kubeconfig>() {
            Err(KubeconfigError::Missing(field)) => field,
            other => panic!("{:?}", other.err()),
        };
        assert_eq!(missing_field("{}"), "server");
        assert_eq!(missing_field(&text.replace("Y2E=", "no")), "certificate-authority-data");
        assert_eq!(
            missing_field(&text.replace("client-key-data", "client-key")),
            "client-key-data"
        );
        assert!(matches!("a: b: c".parse::<Kubeconfig>(), Err(KubeconfigError::Yaml(_))));
    }
}
