//! Lets machines join with `kubeadm join`, by publishing the objects that kubeadm reads. Kubernetes
//! calls this controller the bootstrap signer.
//!
//! A joining machine reads the ConfigMap `kube-public/cluster-info` anonymously. The machine trusts
//! the CA in this ConfigMap because the content is signed with the machine's bootstrap token.
//!
//! Only tokens with `usage-bootstrap-signing` are used for signing. kubeadm's tokens have this
//! setting, and Skiff's tokens do not. The objects are only created while such a token exists. When
//! no such token is left, the permissions to read the objects are deleted.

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

use super::kubernetes_service::{RETRY_DELAY, wait_for_change_in_key_ranges};
use super::{DesiredObject, apply_all_objects};
use crate::authn::bootstrap_token::{NAMESPACE, signing_key};
use crate::config::Config;
use crate::discovery::KUBERNETES_VERSION;
use crate::masters::Masters;
use crate::request::in_process::send_json_request;
use crate::stored::Objects;
use crate::stored::object_keys;

const RBAC: &str = "rbac.authorization.k8s.io";
/// The name of every role and role binding that this module creates for kubeadm.
const ROLE: &str = "skiff:kubeadm-join";
/// The user group of the clients that authenticate with one of kubeadm's bootstrap tokens.
const KUBEADM_TOKEN_GROUP: &str = "system:bootstrappers:kubeadm:default-node-token";
const PUBLIC_CONFIG_MAPS_PATH: &str = "/api/v1/namespaces/kube-public/configmaps";
const CLUSTER_INFO: &str = "cluster-info";
const SIGNATURE_KEY_PREFIX: &str = "jws-kubeconfig-";
/// This label shows that Skiff created the ConfigMap `cluster-info`. Without the label, the
/// ConfigMap belongs to the administrator, and Skiff only updates its signatures.
const MANAGED_BY: &str = "app.kubernetes.io/managed-by";

/// Writes the objects that `kubeadm join` reads, and updates them after each change of a bootstrap
/// token or of the ConfigMap `cluster-info`. Never returns.
pub(crate) async fn maintain_kubeadm_objects(
    masters: &Masters,
    objects: &Objects,
    config: &Config,
    client: Client,
) {
    let kubeconfig = cluster_info_kubeconfig(masters.local_address, masters.pki.ca_pem());
    let tokens = object_keys::object("", "secrets", NAMESPACE, "bootstrap-token-");
    let info = object_keys::object("", "configmaps", "kube-public", CLUSTER_INFO);
    loop {
        let seen = masters.store.revision();
        if let Err(error) = ensure_kubeadm_objects(&client, objects, config, &kubeconfig).await {
            tracing::warn!(%error, "cannot publish cluster-info for kubeadm, will try again");
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        }
        wait_for_change_in_key_ranges(
            &masters.store,
            seen,
            [KeyRange::prefix(&tokens), KeyRange::one(&info)],
        )
        .await;
    }
}

async fn ensure_kubeadm_objects(
    client: &Client,
    objects: &Objects,
    config: &Config,
    kubeconfig: &str,
) -> kube::Result<()> {
    let secrets = objects.list("", "secrets", NAMESPACE);
    let now = jiff::Timestamp::now();
    let keys: BTreeMap<_, _> =
        secrets.iter().filter_map(|secret| signing_key(secret, now)).collect();
    ensure_kubeadm_roles_and_bindings(client, objects, !keys.is_empty()).await?;
    if !keys.is_empty() {
        let info = json!({"metadata": {"name": CLUSTER_INFO, "labels": {MANAGED_BY: "skiff"}}});
        let config_maps = kubeadm_config_maps(config)
            .into_iter()
            .chain([DesiredObject::new(PUBLIC_CONFIG_MAPS_PATH, info)]);
        let config_maps =
            config_maps.map(|config_map| DesiredObject { create_only: true, ..config_map });
        apply_all_objects(client, config_maps.collect()).await?;
    }
    if let Some(observed) = objects.get("", "configmaps", "kube-public", CLUSTER_INFO) {
        let desired = plan_cluster_info(&observed, kubeconfig, &keys);
        if desired != observed {
            send_json_request(
                client,
                Method::PUT,
                &format!("{PUBLIC_CONFIG_MAPS_PATH}/{CLUSTER_INFO}"),
                Some(&desired),
            )
            .await?;
        }
    }
    Ok(())
}

/// Returns the desired ConfigMap `cluster-info`, with one signature for each token in `keys`. All
/// other signatures are removed.
fn plan_cluster_info(observed: &Value, kubeconfig: &str, keys: &BTreeMap<String, String>) -> Value {
    let mut desired = observed.clone();
    if observed["metadata"]["labels"][MANAGED_BY] == "skiff" {
        desired.put(&["data", "kubeconfig"], kubeconfig);
    }
    if let Some(content) = desired["data"]["kubeconfig"].as_str().map(str::to_owned)
        && let Some(Value::Object(data)) = desired.get_mut("data")
    {
        data.retain(|key, _| !key.starts_with(SIGNATURE_KEY_PREFIX));
        for (id, secret) in keys {
            data.insert(
                format!("{SIGNATURE_KEY_PREFIX}{id}"),
                sign_detached_jws(&content, id, secret).into(),
            );
        }
    }
    desired
}

/// Signs `content` with a bootstrap token, and returns a detached JSON Web Signature, which omits
/// the content. kubeadm compares the signature as text, so the header must also match exactly.
fn sign_detached_jws(content: &str, id: &str, secret: &str) -> String {
    let header = BASE64_URL_SAFE_NO_PAD.encode(format!(r#"{{"alg":"HS256","kid":"{id}"}}"#));
    let signed = format!("{header}.{}", BASE64_URL_SAFE_NO_PAD.encode(content));
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes()), signed.as_bytes());
    format!("{header}..{}", BASE64_URL_SAFE_NO_PAD.encode(tag))
}

fn cluster_info_kubeconfig(server: SocketAddr, ca_pem: &str) -> String {
    let cluster = json!({
        "server": format!("https://{server}"),
        "certificate-authority-data": BASE64_STANDARD.encode(ca_pem),
    });
    let clusters = json!([{"name": "", "cluster": cluster}]);
    format!("{:#}", json!({"apiVersion": "v1", "kind": "Config", "clusters": clusters}))
}

/// Returns the ConfigMaps `kubeadm-config` and `kubelet-config`, which configure kubeadm and its
/// kubelets. kubeadm fills in the missing settings with its defaults.
fn kubeadm_config_maps(config: &Config) -> [DesiredObject; 2] {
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
            DesiredObject::new("/api/v1/namespaces/kube-system/configmaps", map)
        })
}

/// Creates the roles and bindings that give `kubeadm join` its read access, or deletes them if
/// `are_needed` is false.
async fn ensure_kubeadm_roles_and_bindings(
    client: &Client,
    objects: &Objects,
    are_needed: bool,
) -> kube::Result<()> {
    for (namespace, group, resource, names) in [
        ("kube-public", "system:unauthenticated", "configmaps", json!([CLUSTER_INFO])),
        (
            "kube-system",
            KUBEADM_TOKEN_GROUP,
            "configmaps",
            json!(["kubeadm-config", "kubelet-config"]),
        ),
        // kubeadm reads the Node to check that the node's name is not in use.
        ("", KUBEADM_TOKEN_GROUP, "nodes", json!([])),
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
                (true, None) => {
                    send_json_request(client, Method::POST, &path, Some(&object)).await?
                }
                (false, Some(_)) => {
                    send_json_request(client, Method::DELETE, &format!("{path}/{ROLE}"), None)
                        .await?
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
