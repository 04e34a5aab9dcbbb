//! Bootstrap signer: publishes what `kubeadm join` reads, while a token asks for it.
//!
//! A joining machine reads the ConfigMap `kube-public/cluster-info` anonymously, and trusts the
//! CA in it because its own token has signed it. Only tokens with `usage-bootstrap-signing`
//! sign; kubeadm's have it, Skiff's do not. The permissions end with the last such token.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use base64::Engine as _;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD};
use http::Method;
use kube::Client;
use ring::hmac;
use serde_json::{Value, json};
use skiff_api::untyped::Place as _;
use skiff_store::KeyRange;

use super::kubernetes_service::{PAUSE, changed_in};
use super::{Desired, apply_all};
use crate::authn::bootstrap_token::{NAMESPACE, signing_key};
use crate::config::Config;
use crate::discovery::KUBERNETES_VERSION;
use crate::masters::Masters;
use crate::request::in_process::send;
use crate::stored::Objects;
use crate::stored::object_keys;

const RBAC: &str = "rbac.authorization.k8s.io";
/// Name of all roles and bindings.
const ROLE: &str = "skiff:kubeadm-join";
/// Group of kubeadm's tokens.
const JOINING: &str = "system:bootstrappers:kubeadm:default-node-token";
const PUBLIC_MAPS: &str = "/api/v1/namespaces/kube-public/configmaps";
const CLUSTER_INFO: &str = "cluster-info";
const SIGNATURE: &str = "jws-kubeconfig-";
/// A `cluster-info` without this label is the administrator's, and only signed.
const MANAGED_BY: &str = "app.kubernetes.io/managed-by";

/// Writes the objects now, and after each change of a token or of `cluster-info`.
pub(crate) async fn keep(masters: &Masters, objects: &Objects, config: &Config, client: Client) {
    let kubeconfig = kubeconfig(masters.own, masters.pki.ca_pem());
    let tokens = object_keys::object("", "secrets", NAMESPACE, "bootstrap-token-");
    let info = object_keys::object("", "configmaps", "kube-public", CLUSTER_INFO);
    loop {
        let seen = masters.store.revision();
        if let Err(error) = ensure(&client, objects, config, &kubeconfig).await {
            tracing::warn!(%error, "cannot publish cluster-info for kubeadm, will try again");
            tokio::time::sleep(PAUSE).await;
            continue;
        }
        changed_in(&masters.store, seen, [KeyRange::prefix(&tokens), KeyRange::one(&info)]).await;
    }
}

async fn ensure(
    client: &Client,
    objects: &Objects,
    config: &Config,
    kubeconfig: &str,
) -> kube::Result<()> {
    let secrets = objects.list("", "secrets", NAMESPACE);
    let now = jiff::Timestamp::now();
    let keys: BTreeMap<_, _> = secrets.iter().filter_map(|one| signing_key(one, now)).collect();
    ensure_permissions(client, objects, !keys.is_empty()).await?;
    if !keys.is_empty() {
        let info = json!({"metadata": {"name": CLUSTER_INFO, "labels": {MANAGED_BY: "skiff"}}});
        let all = settings(config).into_iter().chain([Desired::new(PUBLIC_MAPS, info)]);
        apply_all(client, all.map(|one| Desired { once: true, ..one }).collect()).await?;
    }
    if let Some(observed) = objects.get("", "configmaps", "kube-public", CLUSTER_INFO) {
        let desired = plan_cluster_info(&observed, kubeconfig, &keys);
        if desired != observed {
            send(client, Method::PUT, &format!("{PUBLIC_MAPS}/{CLUSTER_INFO}"), Some(&desired))
                .await?;
        }
    }
    Ok(())
}

/// The ConfigMap with a signature by each of `keys`, and no other.
fn plan_cluster_info(observed: &Value, kubeconfig: &str, keys: &BTreeMap<String, String>) -> Value {
    let mut desired = observed.clone();
    if observed["metadata"]["labels"][MANAGED_BY] == "skiff" {
        desired.put(&["data", "kubeconfig"], kubeconfig);
    }
    if let Some(content) = desired["data"]["kubeconfig"].as_str().map(str::to_owned)
        && let Some(Value::Object(data)) = desired.get_mut("data")
    {
        data.retain(|key, _| !key.starts_with(SIGNATURE));
        for (id, secret) in keys {
            data.insert(format!("{SIGNATURE}{id}"), sign(&content, id, secret).into());
        }
    }
    desired
}

/// A JSON Web Signature without its content. kubeadm compares it as text, header included.
fn sign(content: &str, id: &str, secret: &str) -> String {
    let header = BASE64_URL_SAFE_NO_PAD.encode(format!(r#"{{"alg":"HS256","kid":"{id}"}}"#));
    let signed = format!("{header}.{}", BASE64_URL_SAFE_NO_PAD.encode(content));
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes()), signed.as_bytes());
    format!("{header}..{}", BASE64_URL_SAFE_NO_PAD.encode(tag))
}

fn kubeconfig(server: SocketAddr, ca_pem: &str) -> String {
    let cluster = json!({
        "server": format!("https://{server}"),
        "certificate-authority-data": BASE64_STANDARD.encode(ca_pem),
    });
    let clusters = json!([{"name": "", "cluster": cluster}]);
    format!("{:#}", json!({"apiVersion": "v1", "kind": "Config", "clusters": clusters}))
}

/// The settings of kubeadm and of its kubelets. kubeadm adds its own defaults.
fn settings(config: &Config) -> [Desired; 2] {
    let cluster = json!({
        "apiVersion": "kubeadm.k8s.io/v1beta4",
        "kind": "ClusterConfiguration",
        "kubernetesVersion": KUBERNETES_VERSION,
        "networking": {
            "dnsDomain": config.cluster_domain,
            "podSubnet": config.cluster_cidr.to_string(),
            "serviceSubnet": config.service_cidr.to_string(),
        },
    });
    let kubelet = json!({
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "serverTLSBootstrap": true,
    });
    [("kubeadm-config", "ClusterConfiguration", cluster), ("kubelet-config", "kubelet", kubelet)]
        .map(|(name, key, value)| {
            let map = json!({"metadata": {"name": name}, "data": {key: format!("{value:#}")}});
            Desired::new("/api/v1/namespaces/kube-system/configmaps", map)
        })
}

/// Creates or deletes the roles and bindings with which kubeadm reads.
async fn ensure_permissions(
    client: &Client,
    objects: &Objects,
    are_needed: bool,
) -> kube::Result<()> {
    for (namespace, group, resource, names) in [
        ("kube-public", "system:unauthenticated", "configmaps", json!([CLUSTER_INFO])),
        ("kube-system", JOINING, "configmaps", json!(["kubeadm-config", "kubelet-config"])),
        // It checks that the node's name is free.
        ("", JOINING, "nodes", json!([])),
    ] {
        let (kind, plurals, scope) = match namespace {
            "" => ("ClusterRole", ["clusterroles", "clusterrolebindings"], String::new()),
            _ => ("Role", ["roles", "rolebindings"], format!("/namespaces/{namespace}")),
        };
        let role = json!({"metadata": {"name": ROLE}, "rules": [
            {"verbs": ["get"], "apiGroups": [""], "resources": [resource], "resourceNames": names},
        ]});
        let binding = json!({
            "metadata": {"name": ROLE},
            "roleRef": {"apiGroup": RBAC, "kind": kind, "name": ROLE},
            "subjects": [{"apiGroup": RBAC, "kind": "Group", "name": group}],
        });
        for (plural, object) in plurals.into_iter().zip([role, binding]) {
            let path = format!("/apis/{RBAC}/v1{scope}/{plural}");
            match (are_needed, objects.get(RBAC, plural, namespace, ROLE)) {
                (true, None) => send(client, Method::POST, &path, Some(&object)).await?,
                (false, Some(_)) => {
                    send(client, Method::DELETE, &format!("{path}/{ROLE}"), None).await?
                }
                _ => continue,
            };
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_administrators_kubeconfig_is_kept_and_signed_by_present_tokens() {
        let observed = json!({"data": {"kubeconfig": "theirs", "jws-kubeconfig-gone00": "x"}});
        let keys = [("abcdef".to_owned(), "0123456789abcdef".to_owned())].into();
        let signature =
            "eyJhbGciOiJIUzI1NiIsImtpZCI6ImFiY2RlZiJ9..304lEkz9K5rK4Fv1j_T2COespWkqcXxdY1CDyHABkOQ";
        let expected = json!({"kubeconfig": "theirs", "jws-kubeconfig-abcdef": signature});
        assert_eq!(plan_cluster_info(&observed, "ours", &keys)["data"], expected);
    }
}
