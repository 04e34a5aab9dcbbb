//! Example operator: runs a Deployment for each `Site`, and lists the sites of a
//! namespace in the ConfigMap `sites`. It uses kube-rs and nothing of Skiff.
//!
//! The garbage collector deletes the Deployment with its site. The ConfigMap belongs
//! to no single site, so a finalizer removes the entry.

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

/// Name of the ConfigMap that lists the sites.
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
                // Each site is a field manager, so that it leaves the other entries alone.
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
            // The deletion of a namespace may remove the ConfigMap first.
            Event::Cleanup(_) if config_maps.get_opt(SITE_LIST_NAME).await?.is_none() => {}
            Event::Cleanup(_) => {
                let without_entry = json!({"apiVersion": "v1", "kind": "ConfigMap"});
                let as_site = forced_apply_params(&name);
                config_maps.patch(SITE_LIST_NAME, &as_site, &Patch::Apply(without_entry)).await?;
            }
        }
        Ok(Action::await_change())
    })
    .await
}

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
