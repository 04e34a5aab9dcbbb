//! Builds the ConfigMap `kube-system/extension-apiserver-authentication`.
//!
//! Aggregated API servers, which add APIs to the cluster, read this ConfigMap. It tells them which
//! client certificates to trust, and which HTTP headers identify the user of a forwarded request.

use serde_json::{Value, json};

use crate::pki::Pki;
use crate::pki::front_proxy::FRONT_PROXY_CLIENT;

const NAME: &str = "extension-apiserver-authentication";

/// Returns the objects to create for aggregated API servers. Each object comes with the URL path of
/// its collection.
pub(crate) fn authentication_objects(pki: &Pki) -> Vec<(&'static str, Value)> {
    let list = |items: &[&str]| json!(items).to_string();
    let trust = json!({
        "metadata": {"name": NAME},
        "data": {
            "client-ca-file": pki.ca_pem(),
            "requestheader-client-ca-file": pki.front_proxy_ca_pem(),
            "requestheader-allowed-names": list(&[FRONT_PROXY_CLIENT]),
            "requestheader-username-headers": list(&["X-Remote-User"]),
            "requestheader-uid-headers": list(&["X-Remote-Uid"]),
            "requestheader-group-headers": list(&["X-Remote-Group"]),
            "requestheader-extra-headers-prefix": list(&["X-Remote-Extra-"]),
        },
    });
    vec![("/api/v1/namespaces/kube-system/configmaps", trust)]
}
