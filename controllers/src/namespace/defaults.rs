//! Creates the default objects of every namespace. The ServiceAccount `default` is used by pods
//! that specify no other account. The ConfigMap `kube-root-ca.crt` lets pods verify the API
//! server's certificate.
//!
//! The controller reads Namespaces and these two objects, and writes only these two objects. If one
//! of them is deleted, it is created again. If the CA in the ConfigMap is changed, it is restored.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{ConfigMap, ServiceAccount};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{Patch, PatchParams, PostParams};
use serde_json::json;

use crate::framework::context::Context;
use crate::framework::error::{
    ApiErrorContext, Error, is_already_exists, is_namespace_terminating, is_not_found,
};
use crate::framework::meta::{self, Key};
use crate::framework::queue::Queue;
use crate::framework::runner::{Controller, NextReconcile};

/// The name of the ServiceAccount that a pod uses if it specifies no account.
pub(crate) const DEFAULT_ACCOUNT: &str = "default";
/// The name of the ConfigMap that contains the cluster's CA certificate.
pub(crate) const ROOT_CA: &str = "kube-root-ca.crt";
/// The key of the CA certificate in the ConfigMap `kube-root-ca.crt`. The projected volume of every
/// pod refers to this key.
const CA_KEY: &str = "ca.crt";

/// The controller that creates the default ServiceAccount and the CA's ConfigMap in every
/// namespace.
pub(crate) struct NamespaceDefaultsController {
    context: Context,
}

impl NamespaceDefaultsController {
    /// Creates the controller and its work queue, and subscribes the queue to the caches. The keys
    /// are namespace names.
    pub(crate) fn new(context: &Context) -> (Arc<Self>, Queue<String>) {
        let queue = Queue::new();
        let caches = &context.caches;
        queue.watches(&caches.namespaces, |_, new| {
            new.map(|namespace| meta::name(&namespace.metadata).to_owned())
        });
        queue.watches(&caches.accounts, |old, new| {
            let deleted = old.filter(|_| new.is_none());
            deleted.map(|account| meta::namespace(&account.metadata).to_owned())
        });
        queue.watches(&caches.root_ca_maps, |old, new| {
            new.or(old).map(|map| meta::namespace(&map.metadata).to_owned())
        });
        (Arc::new(Self { context: context.clone() }), queue)
    }

    async fn ensure_account(&self, namespace: &str) -> Result<(), Error> {
        if self.context.caches.accounts.get(&Key::new(namespace, DEFAULT_ACCOUNT)).is_some() {
            return Ok(());
        }
        let account = ServiceAccount {
            metadata: metadata_with_name(namespace, DEFAULT_ACCOUNT),
            ..ServiceAccount::default()
        };
        let api = self.context.api_in::<ServiceAccount>(namespace);
        ignore_harmless_create_errors(api.create(&PostParams::default(), &account).await, || {
            format!("create service account {namespace}/{DEFAULT_ACCOUNT}")
        })
    }

    async fn ensure_root_ca(&self, namespace: &str) -> Result<(), Error> {
        let desired = &self.context.config.ca_pem;
        if desired.is_empty() {
            return Ok(());
        }
        let api = self.context.api_in::<ConfigMap>(namespace);
        let observed = self.context.caches.root_ca_maps.get(&Key::new(namespace, ROOT_CA));
        match observed {
            None => {
                let data = [(CA_KEY.to_owned(), desired.clone())].into();
                let map = ConfigMap {
                    metadata: metadata_with_name(namespace, ROOT_CA),
                    data: Some(data),
                    ..ConfigMap::default()
                };
                ignore_harmless_create_errors(
                    api.create(&PostParams::default(), &map).await,
                    || format!("create config map {namespace}/{ROOT_CA}"),
                )
            }
            Some(observed)
                if observed.data.as_ref().and_then(|data| data.get(CA_KEY)) == Some(desired) =>
            {
                Ok(())
            }
            Some(_) => {
                let patch = json!({ "data": { CA_KEY: desired } });
                let patched =
                    api.patch(ROOT_CA, &PatchParams::default(), &Patch::Merge(&patch)).await;
                patched
                    .map(drop)
                    .with_action_context(|| format!("repair config map {namespace}/{ROOT_CA}"))
            }
        }
    }
}

impl Controller for NamespaceDefaultsController {
    type Key = String;
    const NAME: &'static str = "namespace-defaults";

    async fn pass(&self, namespace: &String) -> Result<NextReconcile, Error> {
        let observed = self.context.caches.namespaces.get(&Key::new("", namespace));
        if observed.is_some_and(|observed| !meta::is_deleting(&observed.metadata)) {
            // Create the CA's ConfigMap even if a policy rejects the default ServiceAccount,
            // because pods with other accounts need the CA.
            let account = self.ensure_account(namespace).await;
            self.ensure_root_ca(namespace).await.and(account)?;
        }
        Ok(NextReconcile::OnChange)
    }
}

fn metadata_with_name(namespace: &str, name: &str) -> ObjectMeta {
    ObjectMeta {
        namespace: Some(namespace.to_owned()),
        name: Some(name.to_owned()),
        ..ObjectMeta::default()
    }
}

/// Converts the result of a create request. It is not an error if the object already exists, or if
/// its namespace is terminating or gone.
fn ignore_harmless_create_errors<T>(
    result: Result<T, kube::Error>,
    what: impl FnOnce() -> String,
) -> Result<(), Error> {
    match result {
        Ok(_) => Ok(()),
        Err(err)
            if is_already_exists(&err) || is_namespace_terminating(&err) || is_not_found(&err) =>
        {
            Ok(())
        }
        Err(err) => Err(err).with_action_context(what),
    }
}
