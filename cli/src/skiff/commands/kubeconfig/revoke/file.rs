//! Finds the credentials of this cluster in a kubeconfig file.
//!
//! A file that has leaked gives away all its users, and not only the user of its current context.
//! Credentials for other clusters are recognized by their signatures, and are left alone.

use std::fs;
use std::path::Path;

use anyhow::{Context, ensure};
use serde::Deserialize;
use serde_json::Value;
use skiff_api::kubeconfig::USERS;
use skiff_api::untyped::text;
use skiff_apiserver::authz::node::node_name;
use skiff_apiserver::join;
use skiff_apiserver::pki::revocation::{ClientCertificate, Target};
use skiff_apiserver::pki::{CertificateAuthority, ServiceAccountKey, kubeconfig};

use super::{Planned, require_revocable};

/// The fields of a kubeconfig's user that contain credentials, or name files with credentials.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct User {
    client_certificate_data: Option<String>,
    client_certificate: Option<String>,
    token: Option<String>,
    #[serde(rename = "tokenFile")]
    token_file: Option<String>,
}

/// The claims that name a ServiceAccount token and its user.
#[derive(Deserialize)]
struct Claims {
    sub: String,
    #[serde(default)]
    jti: String,
}

/// Returns the credentials in the file at `path` that belong to the cluster of `ca`. `keys` is the
/// directory with that cluster's keys.
pub(super) fn read_credentials(
    path: &Path,
    ca: &CertificateAuthority,
    keys: &Path,
) -> anyhow::Result<Vec<Planned>> {
    let shown = path.display();
    let without_file = "to revoke without a file, use --user NAME or --admins";
    ensure!(path.try_exists()?, "{shown} does not exist; {without_file}");
    let file = kubeconfig::read(path).with_context(|| format!("cannot read {shown}"))?;
    let token_key = ServiceAccountKey::open(&keys.join("sa.key"))?;
    let dir = path.parent().unwrap_or(Path::new(""));

    let mut plan = Vec::new();
    for entry in USERS.entries(&file) {
        let name = text(&entry["name"]);
        let found = read_entry(&entry["user"], dir, ca, &token_key)
            .with_context(|| format!("cannot revoke the user {name:?} in {shown}"))?;
        if found.is_empty() {
            eprintln!("warning: the user {name:?} in {shown} has no credentials of this cluster");
        }
        plan.extend(found);
    }
    ensure!(
        !plan.is_empty(),
        "nothing was revoked, because {shown} has no certificate or token of this cluster; select \
         its cluster with --data-dir, or, {without_file}"
    );
    Ok(plan)
}

/// Reads the certificate and the tokens of one user. Relative paths begin in `dir`.
fn read_entry(
    user: &Value,
    dir: &Path,
    ca: &CertificateAuthority,
    token_key: &ServiceAccountKey,
) -> anyhow::Result<Vec<Planned>> {
    let user = Option::<User>::deserialize(user)?.unwrap_or_default();
    let read_file = |path: Option<String>| {
        let path = path.filter(|path| !path.is_empty()).map(|path| dir.join(path));
        let read = |path: &Path| {
            fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
        };
        path.as_deref().map(read).transpose()
    };
    // As in kubectl, an embedded value comes before a file.
    let certificate = match user.client_certificate_data.as_deref().unwrap_or_default() {
        "" => read_file(user.client_certificate)?,
        encoded => {
            let pem = skiff_text::json::base64(encoded).and_then(|pem| String::from_utf8(pem).ok());
            Some(pem.context("client-certificate-data is not a certificate in Base64")?)
        }
    };
    let tokens = [user.token, read_file(user.token_file)?];

    let mut found = Vec::new();
    if let Some(pem) = certificate.filter(|pem| ca.has_signed(pem)) {
        found.push(plan_for_certificate(&pem)?);
    }
    found.extend(tokens.iter().flatten().filter_map(|token| plan_for_token(token, token_key)));
    Ok(found)
}

fn plan_for_certificate(pem: &str) -> anyhow::Result<Planned> {
    let ClientCertificate { user, id, .. } = ClientCertificate::from_pem(pem.as_bytes())?;
    require_revocable(&user.name)?;
    // A node can get further certificates with this one, so all of them must be revoked.
    if node_name(&user).is_some() {
        return Ok(Planned::for_user(&user.name));
    }
    let description = format!("a certificate of user {:?}", user.name);
    Ok(Planned { target: Target::Certificate(id), description })
}

/// Returns `None` if `token` is neither a ServiceAccount token of this cluster nor a join token.
pub(super) fn plan_for_token(token: &str, key: &ServiceAccountKey) -> Option<Planned> {
    let token = token.trim();
    if let Some((id, _)) = join::parse_secret(token) {
        let description = format!("the join token {id}");
        return Some(Planned { target: Target::token(token, ""), description });
    }
    let claims = Claims::deserialize(key.verify(token)?).ok()?;
    let description = format!("a token of user {:?}", claims.sub);
    Some(Planned { target: Target::token(token, &claims.jti), description })
}

#[cfg(test)]
mod tests {
    use base64::prelude::{BASE64_STANDARD, Engine as _};
    use serde_json::json;
    use skiff_apiserver::pki::{self, Leaf};

    use super::*;

    #[test]
    fn every_credential_of_this_cluster_is_found() {
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let [ours, other] = dirs.each_ref().map(|dir| {
            let loopback = [127, 0, 0, 1];
            let config =
                skiff_apiserver::Config::new(dir.path(), (loopback, 1).into(), loopback.into());
            skiff_apiserver::open_pki(&config, &[]).unwrap()
        });
        let certificate = |pki: &pki::Pki, name: &str, group: &str| {
            let issued = pki.ca().issue(&Leaf::client(name, &[group]), skiff_util::clock::now());
            issued.unwrap().certificate_pem
        };
        let embedded =
            |pem: String| json!({"client-certificate-data": BASE64_STANDARD.encode(pem)});
        let token = |pki: &pki::Pki| pki.service_account().sign(&json!({"sub": "bot"})).unwrap();
        let dir = dirs[0].path();
        fs::write(dir.join("bob.crt"), certificate(&ours, "bob", "dev")).unwrap();
        fs::write(dir.join("token"), token(&ours) + "\r\n").unwrap();
        let read = |users: Value| {
            let users = users.as_array().unwrap().iter().map(|user| json!({"user": user}));
            let file = json!({"kind": "Config", "users": Vec::from_iter(users)});
            fs::write(dir.join("leaked"), format!("\u{feff}{file}\r\n")).unwrap();
            let plan = read_credentials(&dir.join("leaked"), ours.ca(), &pki::dir(dir));
            plan.map(|plan| Vec::from_iter(plan.into_iter().map(|planned| planned.description)))
        };

        let found = read(json!([
            embedded(certificate(&other, "eve", "dev")),
            embedded(certificate(&ours, "ann", "dev")),
            {"client-certificate": "bob.crt", "tokenFile": "token"},
            {"token": token(&other)},
            embedded(certificate(&ours, "system:node:n1", "system:nodes")),
        ]));
        let expected = [
            "a certificate of user \"ann\"",
            "a certificate of user \"bob\"",
            "a token of user \"bot\"",
            "the certificates of node n1 and the tokens of its pods",
        ];
        assert_eq!(found.unwrap(), expected);

        for (user, cause) in [
            (json!({"token": token(&other)}), "no certificate or token of this cluster"),
            (json!({"client-certificate": "lost.crt"}), "lost.crt"),
            (json!({"client-certificate-data": "DATA+OMITTED?"}), "Base64"),
            (embedded(certificate(&ours, pki::PEER_USER, "none")), "--new-keys"),
        ] {
            let error = format!("{:#}", read(json!([user])).unwrap_err());
            assert!(error.contains(cause), "{error}");
        }
    }
}
