//! Adds a cluster and its credentials to a kubeconfig, or renews the credentials there. Users may
//! also edit this file.
//!
//! Only the entries of this cluster are changed. They are recognized by the cluster's CA, not by
//! their names. If another cluster already uses the name `skiff`, the name `skiff-2` is tried next.
//!
//! The file is not written if it cannot be read, or if it needs no change. Writing the file removes
//! its comments, as `kubectl config` does.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::{fs, io};

use base64::{Engine, engine::general_purpose::STANDARD};
use rustls_pki_types::{CertificateDer, pem::PemObject};
use serde_json::{Map, Value};
use skiff_api::kubeconfig::{CLUSTERS, CONTEXTS, List, USERS};
use skiff_api::untyped::Place as _;

use super::ca::{self, Issued};
use super::kubeconfig::{ADMIN, CLUSTER, read, trusts};
use super::sec1;

/// The cluster and the credentials that are to be merged into a kubeconfig.
pub struct Entries<'a> {
    /// URL of the API server.
    pub server: &'a str,
    /// The name that clients must expect in the server's certificate (`tls-server-name`). It is
    /// needed if the certificate does not include the host in `server`.
    pub server_name: Option<&'a str>,
    /// The certificate of the CA that signed the server's certificate, in PEM format.
    pub ca_pem: &'a str,
    /// The user's credentials.
    pub login: Login<'a>,
}

/// The credentials that are written into a kubeconfig. The variant also decides how the entries are
/// named, and whether the current context changes.
pub enum Login<'a> {
    /// An automatic renewal of the administrator's certificate in `admin.kubeconfig`. The user did
    /// not request this write, so the user's contexts and the file's permissions are kept.
    Renewal(&'a Issued),
    /// An administrator's certificate. The administrator's context becomes the current context.
    Admin(&'a Issued),
    /// The name and the token of an account. The account's context becomes the current context.
    Account(&'a str, &'a str),
    /// A name and an administrator's certificate. The name is used for the kubeconfig's cluster,
    /// user and context. That context becomes the current context.
    Named(&'a str, &'a Issued),
}

struct ClusterUserAndContextNames {
    cluster: String,
    user: String,
    context: String,
}

impl Entries<'_> {
    /// Adds this cluster and its credentials to the kubeconfig file at `path`, or updates them
    /// there. Returns the file's new content. If `path` is a symbolic link, the link's target is
    /// updated.
    pub fn merge_into(&self, path: &Path) -> io::Result<Value> {
        let path = if path.is_symlink() { path.canonicalize()? } else { path.to_owned() };
        let observed = read(&path)?;
        let desired = self.merge(&observed)?;
        if desired == observed {
            return Ok(desired);
        }
        let text = skiff_text::yaml::write(&desired).map_err(io::Error::other)?;
        if self.is_renewal() && path.exists() {
            if USERS.get(&observed, &self.choose_entry_names(&observed).user).is_none() {
                // The administrator's key is new in this file. Make the file private, so that its
                // earlier readers do not get the key.
                fs::set_permissions(&path, PermissionsExt::from_mode(0o600))?;
            }
            skiff_util::files::rewrite(&path, text.as_bytes())?;
        } else {
            skiff_util::files::replace(&path, text.as_bytes(), skiff_util::files::Access::Private)?;
        }
        Ok(desired)
    }

    /// Returns a copy of the kubeconfig `observed`. The cluster, the user and the context for
    /// `self` are added or updated in the copy. `observed` is null if there is no kubeconfig yet.
    pub fn merge(&self, observed: &Value) -> io::Result<Value> {
        let ClusterUserAndContextNames { cluster, user, context } =
            self.choose_entry_names(observed);
        let mut file = observed.as_object().cloned().unwrap_or_default();
        file.entry("apiVersion").or_insert("v1".into());
        file.entry("kind").or_insert("Config".into());
        let mut file = Value::Object(file);
        let to_base64 = |pem: &str| Value::from(STANDARD.encode(pem));

        let fields = ensure_entry(&mut file, CLUSTERS, &cluster)?;
        fields.insert("certificate-authority-data".into(), to_base64(self.ca_pem));
        if !self.must_keep_server_url(fields) {
            fields.insert("server".into(), self.server.into());
        }
        if let Some(name) = self.server_name {
            fields.insert("tls-server-name".into(), name.into());
        } else if !self.is_renewal() {
            fields.remove("tls-server-name");
        }

        let fields = ensure_entry(&mut file, USERS, &user)?;
        match self.login {
            Login::Renewal(identity) | Login::Admin(identity) | Login::Named(_, identity) => fields
                .extend([
                    ("client-certificate-data".to_owned(), to_base64(&identity.certificate_pem)),
                    (
                        "client-key-data".to_owned(),
                        to_base64(&sec1::pkcs8_to_sec1_pem(&identity.key_pem)),
                    ),
                ]),
            Login::Account(_, token) => fields.extend([("token".to_owned(), token.into())]),
        }

        let sets_current_context = !self.is_renewal() || self.lacks_working_context(observed);
        // Add a kubeconfig context for this cluster and user only if it becomes the current
        // context, or if the user entry is new. An automatic renewal of the certificate must not
        // add the context again, because the user may have renamed or deleted it.
        if sets_current_context || USERS.get(observed, &user).is_none() {
            let fields = ensure_entry(&mut file, CONTEXTS, &context)?;
            fields.entry("cluster").or_insert(cluster.into());
            fields.entry("user").or_insert(user.into());
            if let Login::Account(namespace, _) = self.login {
                fields.entry("namespace").or_insert(namespace.into());
            }
        }
        if sets_current_context {
            file.put(&["current-context"], context);
        }
        Ok(file)
    }

    fn is_renewal(&self) -> bool {
        matches!(self.login, Login::Renewal(_))
    }

    /// Returns whether a renewal must keep the `server` URL in the kubeconfig, because the user has
    /// edited it. Two edits count: replacing the loopback address with another address of the
    /// master, and replacing any address with a host name.
    fn must_keep_server_url(&self, cluster: &Map<String, Value>) -> bool {
        let is_loopback = |url: &str| url.starts_with("https://127.0.0.1:");
        let existing_url = cluster.get("server").and_then(Value::as_str);
        let has_host_name =
            |url: &str| url.trim_start_matches("https://").parse::<std::net::SocketAddr>().is_err();
        let is_edited_by_user =
            |url| !is_loopback(url) && (is_loopback(self.server) || has_host_name(url));
        self.is_renewal() && existing_url.is_some_and(is_edited_by_user)
    }

    /// Returns whether the kubeconfig lacks a working context. Either it has no context at all, or
    /// its current context refers to an earlier cluster with the same URL but a different CA.
    fn lacks_working_context(&self, file: &Value) -> bool {
        if CONTEXTS.entries(file).is_empty() {
            return true;
        }
        CLUSTERS.current(file).is_some_and(|cluster| {
            cluster["server"] == self.server
                && cluster["certificate-authority-data"].is_string()
                && !trusts(cluster, self.ca_pem)
        })
    }

    /// Chooses the names of the cluster, user and context entries. If unrelated entries already use
    /// the default names, tries the suffixes `-2`, `-3` and so on.
    fn choose_entry_names(&self, file: &Value) -> ClusterUserAndContextNames {
        let mut suffix = String::new();
        let mut number = 1;
        loop {
            let name = format!("{CLUSTER}{suffix}");
            let [context, user, cluster] = match self.login {
                Login::Renewal(_) => [format!("{ADMIN}@{name}"), format!("{ADMIN}{suffix}"), name],
                Login::Admin(_) => [name.clone(), format!("{name}-admin"), name],
                Login::Named(name, _) => [(); 3].map(|()| format!("{name}{suffix}")),
                Login::Account(user, _) => [(); 3].map(|()| format!("{name}-user-{user}")),
            };
            let names = ClusterUserAndContextNames { cluster, user, context };
            if self.are_names_available(file, &names) {
                return names;
            }
            number += 1;
            suffix = format!("-{number}");
        }
    }

    /// Returns whether Skiff may write the cluster, user and context with these `names` into the
    /// kubeconfig. Each name must be either unused, or belong to an entry that Skiff wrote for the
    /// same cluster before.
    fn are_names_available(&self, file: &Value, names: &ClusterUserAndContextNames) -> bool {
        let is_our_user = |user: &Value| match self.login {
            Login::Renewal(identity) | Login::Admin(identity) | Login::Named(_, identity) => {
                let existing_certificate =
                    user["client-certificate-data"].as_str().and_then(skiff_text::json::base64);
                existing_certificate.is_some_and(|pem| {
                    subject_and_issuer(&pem)
                        == subject_and_issuer(identity.certificate_pem.as_bytes())
                })
            }
            Login::Account(..) => true,
        };
        let is_our_context = |context: &Value| {
            self.is_renewal()
                || context["cluster"] == names.cluster && context["user"] == names.user
        };
        CLUSTERS.get(file, &names.cluster).is_none_or(|cluster| trusts(cluster, self.ca_pem))
            && USERS.get(file, &names.user).is_none_or(is_our_user)
            && CONTEXTS.get(file, &names.context).is_none_or(is_our_context)
    }
}

/// Returns the subject and the issuer of a certificate, or `None` if it cannot be parsed. Both
/// remain the same when the certificate is renewed.
fn subject_and_issuer(pem: &[u8]) -> Option<[String; 2]> {
    let der = CertificateDer::from_pem_slice(pem).ok()?;
    let certificate = ca::parse(&der).ok()?;
    Some([certificate.subject().to_string(), certificate.issuer().to_string()])
}

/// Returns the fields of the entry called `name` in one of the kubeconfig's lists, such as
/// `clusters`. Adds the entry if it is missing.
fn ensure_entry<'a>(
    file: &'a mut Value,
    list: List,
    name: &str,
) -> io::Result<&'a mut Map<String, Value>> {
    let content = list.ensure(file, name).and_then(|mut named| named.next()?.get_mut(list.kind));
    let malformed =
        || io::Error::other(format!("the kubeconfig's list of {} is malformed", list.name));
    content.and_then(Value::as_object_mut).ok_or_else(malformed)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use std::os::unix::fs::{MetadataExt, symlink};

    use super::*;
    use crate::pki::kubeconfig::render;

    const URL: &str = "https://127.0.0.1:6443";

    fn fake_identity(text: &str) -> Issued {
        Issued { certificate_pem: text.into(), key_pem: "key".into() }
    }

    fn entries_for<'a>(ca_pem: &'a str, login: Login<'a>) -> Entries<'a> {
        Entries { server: URL, server_name: None, ca_pem, login }
    }

    fn original_kubeconfig() -> String {
        render(URL, "one", ADMIN, &fake_identity("old")).unwrap()
    }

    #[test]
    fn only_this_clusters_entries_change() {
        let merge = |file: &Value, ca: &str| {
            entries_for(ca, Login::Admin(&fake_identity(ca))).merge(file).unwrap()
        };
        let mut first = merge(&json!({"users": null, "own": 1}), "one");
        first["contexts"][0]["context"]["namespace"] = "web".into();
        assert_eq!(merge(&first, "one"), first);

        let renewed = merge(&first, "one, renewed");
        assert_eq!(renewed["contexts"], first["contexts"]);
        assert_ne!(renewed["users"][0], first["users"][0]);

        let both = merge(&first, "two");
        assert_eq!((&both["current-context"], &both["own"]), (&json!("skiff-2"), &json!(1)));
        for list in ["clusters", "users", "contexts"] {
            assert_eq!(both[list][0], first[list][0]);
        }
    }

    #[test]
    fn named_entries_keep_clusters_apart() {
        let merge = |file: &Value, name, ca| {
            entries_for(ca, Login::Named(name, &fake_identity(ca))).merge(file)
        };
        let first = merge(&Value::Null, "home", "one").unwrap();
        assert_eq!(first["contexts"][0]["context"], json!({"cluster": "home", "user": "home"}));
        assert_eq!(merge(&first, "home", "one").unwrap(), first);
        assert_eq!(merge(&first, "edge", "two").unwrap()["current-context"], "edge");
        assert_eq!(merge(&first, "home", "two").unwrap()["current-context"], "home-2");
    }

    #[test]
    fn a_renewal_converts_a_pkcs8_key() {
        let key_pem =
            rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap().serialize_pem();
        let mut file = skiff_text::yaml::read(&original_kubeconfig()).unwrap();
        file["users"][0]["user"]["client-key-data"] = STANDARD.encode(&key_pem).into();
        let same = Issued { key_pem, ..fake_identity("old") };
        let renewed = entries_for("one", Login::Renewal(&same)).merge(&file).unwrap();
        let key = renewed["users"][0]["user"]["client-key-data"].as_str().unwrap();
        assert!(STANDARD.decode(key).unwrap().starts_with(b"-----BEGIN EC PRIVATE KEY"));
        assert!(render(URL, "one", ADMIN, &same).unwrap().contains(key));
    }

    #[test]
    fn a_renewal_changes_only_the_certificate() {
        for (place, edit) in [
            ("/contexts/0/context/user", "alice"),
            ("/contexts/0/name", "renamed"),
            ("/current-context", ""),
            ("/clusters/0/cluster/server", "https://master.test:6443"),
        ] {
            let mut file = skiff_text::yaml::read(&original_kubeconfig()).unwrap();
            *file.pointer_mut(place).unwrap() = edit.into();
            let renewed =
                entries_for("one", Login::Renewal(&fake_identity("new"))).merge(&file).unwrap();
            file["users"][0]["user"]["client-certificate-data"] = STANDARD.encode("new").into();
            assert_eq!(renewed, file, "{place}");
        }
    }

    #[test]
    fn foreign_entries_are_kept_and_a_new_cluster_at_the_same_url_becomes_current() {
        let mut file = skiff_text::yaml::read(&original_kubeconfig()).unwrap();
        let foreign = ca::CertificateAuthority::generate(skiff_util::clock::now()).unwrap();
        file["users"][0]["user"]["client-certificate-data"] =
            STANDARD.encode(foreign.certificate_pem).into();
        let new = fake_identity("new");
        for (ca, current) in
            [("one", "kubernetes-admin@skiff"), ("two", "kubernetes-admin@skiff-2")]
        {
            let merged = entries_for(ca, Login::Renewal(&new)).merge(&file).unwrap();
            assert_eq!(merged["users"][0], file["users"][0]);
            assert_eq!(merged["current-context"], current);
            assert_eq!(entries_for(ca, Login::Renewal(&new)).merge(&merged).unwrap(), merged);
        }
    }

    #[test]
    fn links_modes_and_unreadable_files_stay() {
        let dir = tempfile::tempdir().unwrap();
        let [real, link] = ["real", "link"].map(|name| dir.path().join(name));
        symlink(&real, &link).unwrap();
        let renew =
            |text: &str| entries_for("one", Login::Renewal(&fake_identity(text))).merge_into(&link);
        assert!(renew("old").is_err(), "the link leads nowhere");
        let edited =
            format!("\u{feff}# Mine\n{}own: 1\n", original_kubeconfig()).replace('\n', "\r\n");
        for text in [
            "a: b: c",
            "text",
            "kind: Pod",
            "users: 1",
            "a: 1\n---\nb: 2",
            "users: []\nusers: []",
            &edited,
        ] {
            fs::write(&real, text).unwrap();
            assert_eq!(renew("old").is_ok(), text == edited, "{text}");
            assert_eq!(fs::read_to_string(&real).unwrap(), text);
        }
        for (text, mode) in [(edited.as_str(), 0o640), ("own: 1", 0o600)] {
            fs::write(&real, text).unwrap();
            fs::set_permissions(&real, PermissionsExt::from_mode(0o640)).unwrap();
            let renewed = renew("new").unwrap();
            assert_eq!((&read(&real).unwrap(), &renewed["own"]), (&renewed, &json!(1)));
            assert_eq!(real.metadata().unwrap().mode() & 0o777, mode);
        }
    }
}
