//! Reads a kubeconfig, the file that tells a client where the API server is and how to log in.
//!
//! Left out: tokens, certificates in separate files, and lists of several kubeconfigs.

use anyhow::{Context, Result};
use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::Value;
use ureq::tls::{Certificate, ClientCert, PrivateKey, RootCerts, TlsConfig};

use crate::http_client::HttpClient;

/// Returns a client for the server of the current context. It sends no request yet.
pub fn connect() -> Result<HttpClient> {
    let path = std::env::var("KUBECONFIG").context("set KUBECONFIG to the kubeconfig of a lab")?;
    read(&path).with_context(|| format!("cannot use the kubeconfig {path}"))
}

fn read(path: &str) -> Result<HttpClient> {
    let config: Value = serde_yaml_ng::from_slice(&std::fs::read(path)?)?;
    let context = find(&config, "context", &config["current-context"])?;
    let cluster = find(&config, "cluster", &context["cluster"])?;
    let server = cluster["server"].as_str().context("its cluster has no server")?;
    if server.starts_with("http://") {
        return Ok(HttpClient::new(server, TlsConfig::default()));
    }

    let user = find(&config, "user", &context["user"])?;
    let authority = Certificate::from_pem(&decode(cluster, "certificate-authority-data")?)?;
    let certificate = Certificate::from_pem(&decode(user, "client-certificate-data")?)?;
    let key = PrivateKey::from_pem(&decode(user, "client-key-data")?)?;
    #[expect(deprecated, reason = "Dinghy needs no post-quantum key exchange, which `ring` lacks")]
    let cryptography = rustls::crypto::ring::default_provider();
    let tls = TlsConfig::builder()
        .unversioned_rustls_crypto_provider(cryptography.into())
        .root_certs(RootCerts::new_with_certs(&[authority]))
        .client_cert(Some(ClientCert::new_with_certs(&[certificate], key)));
    Ok(HttpClient::new(server, tls.build()))
}

/// Finds a context, a cluster or a user by its name.
fn find<'a>(config: &'a Value, section: &str, name: &Value) -> Result<&'a Value> {
    let mut entries = config[format!("{section}s")].as_array().into_iter().flatten();
    let entry = entries.find(|entry| entry["name"] == *name);
    Ok(&entry.with_context(|| format!("it has no {section} with the name {name}"))?[section])
}

fn decode(section: &Value, field: &str) -> Result<Vec<u8>> {
    let text = section[field].as_str();
    let text = text.with_context(|| format!("it has no {field}; use the kubeconfig of a lab"))?;
    Ok(BASE64_STANDARD.decode(text)?)
}
