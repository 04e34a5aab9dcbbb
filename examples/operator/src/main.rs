//! An example of a Kubernetes operator. It runs a Deployment for each `Site` object, and lists the
//! Sites of each namespace in the ConfigMap `sites`. It uses the library kube-rs, and no code of
//! Skiff.
//!
//! Each Site owns its Deployment, so the garbage collector deletes the Deployment when the Site is
//! deleted. The ConfigMap does not belong to any single Site. So each Site has a finalizer, which
//! lets the operator remove the Site's entry from the ConfigMap.

mod site;

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{Patch, PatchParams};
use kube::runtime::controller::{Action, Controller};
use kube::runtime::finalizer::{self, Event, finalizer};
use kube::runtime::wait::{await_condition, conditions};
use kube::runtime::watcher;
use kube::{Api, Client, CustomResourceExt as _, Resource as _, ResourceExt as _};
use serde_json::{Value, json};

use crate::site::Site;

const FIELD_MANAGER: &str = "site-operator";

/// The name of the ConfigMap that lists all Sites of a namespace.
const SITE_LIST_NAME: &str = "sites";

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let client = Client::try_default().await?;
    let crds: Api<CustomResourceDefinition> = Api::all(client.clone());
    crds.patch(Site::crd_name(), &forced_apply_params(FIELD_MANAGER), &Patch::Apply(Site::crd()))
        .await?;
    await_condition(crds, Site::crd_name(), conditions::is_crd_established()).await?;

    Controller::new(Api::<Site>::all(client.clone()), watcher::Config::default())
        .owns(Api::<Deployment>::all(client.clone()), watcher::Config::default())
        .shutdown_on_signal()
        .run(reconcile, |_, _, _| Action::requeue(Duration::from_secs(1)), Arc::new(client))
        .for_each(|result| async move {
            match result {
                Ok((site, _)) => println!("reconciled {site}"),
                Err(error) => eprintln!("{error:?}"),
            }
        })
        .await;
    Ok(())
}

/// Updates the Site's entry in the ConfigMap, the Site's Deployment and the Site's status. If the
/// Site is being deleted, removes its entry from the ConfigMap instead.
async fn reconcile(
    site: Arc<Site>,
    client: Arc<Client>,
) -> Result<Action, finalizer::Error<kube::Error>> {
    let namespace = site.namespace().unwrap_or_default();
    let name = site.name_any();
    let sites: Api<Site> = Api::namespaced((*client).clone(), &namespace);
    let deployments: Api<Deployment> = Api::namespaced((*client).clone(), &namespace);
    let config_maps: Api<ConfigMap> = Api::namespaced((*client).clone(), &namespace);
    finalizer(&sites, "example.com/directory", site, |event| async {
        match event {
            Event::Apply(site) => {
                // Use the Site's name as the field manager, so that server-side apply does not
                // remove the entries of other Sites.
                let entry = json!({
                    "apiVersion": "v1", "kind": "ConfigMap", "data": {&name: site.spec.text},
                });
                let as_site = forced_apply_params(&name);
                config_maps.patch(SITE_LIST_NAME, &as_site, &Patch::Apply(entry)).await?;

                let as_operator = forced_apply_params(FIELD_MANAGER);
                let desired = Patch::Apply(desired_deployment(&site));
                let observed = deployments.patch(&name, &as_operator, &desired).await?;

                let ready = observed.status.and_then(|status| status.ready_replicas).unwrap_or(0);
                let status = json!({
                    "apiVersion": "example.com/v1", "kind": "Site", "status": {"ready": ready},
                });
                sites.patch_status(&name, &as_operator, &Patch::Apply(status)).await?;
            }
            // If the whole namespace is being deleted, the ConfigMap may have been deleted already.
            // Then there is nothing to clean up.
            Event::Cleanup(_) if config_maps.get_opt(SITE_LIST_NAME).await?.is_none() => {}
            Event::Cleanup(_) => {
                // Applying a ConfigMap without data removes the entry that this field manager owns.
                let without_entry = json!({"apiVersion": "v1", "kind": "ConfigMap"});
                let as_site = forced_apply_params(&name);
                config_maps.patch(SITE_LIST_NAME, &as_site, &Patch::Apply(without_entry)).await?;
            }
        }
        Ok(Action::await_change())
    })
    .await
}

/// Returns the parameters for a server-side apply by the field manager `manager`. The apply is
/// forced, so it takes over fields that other managers own.
fn forced_apply_params(manager: &str) -> PatchParams {
    PatchParams::apply(manager).force()
}

fn desired_deployment(site: &Site) -> Value {
    let labels = json!({"site": site.name_any()});
    json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"ownerReferences": [site.controller_owner_ref(&())]},
        "spec": {
            "replicas": site.spec.replicas,
            "selector": {"matchLabels": labels},
            "template": {
                "metadata": {"labels": labels},
                "spec": {
                    "terminationGracePeriodSeconds": 1,
                    "containers": [{
                        "name": "web",
                        "image": "skiff-example/busybox:latest",
                        "imagePullPolicy": "IfNotPresent",
                        "command": ["sh", "-c", "echo \"$TEXT\" >/tmp/index.html; exec httpd -f -h /tmp"],
                        "env": [{"name": "TEXT", "value": site.spec.text}],
                    }],
                },
            },
        },
    })
}
