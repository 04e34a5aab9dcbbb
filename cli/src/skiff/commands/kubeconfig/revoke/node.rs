//! Closes the ways into the cluster that the thief of a node has besides the node's certificate.
//!
//! - The machine may still have a join token, with which it could join again under any name.
//! - The thief can read the Secrets of the node's pods, and some Secrets contain tokens.
//! - While the Node exists, other nodes trust its address and fetch images from it.

use std::path::Path;

use anyhow::{Context, bail, ensure};
use k8s_openapi::api::core::v1::{Namespace, Node, PersistentVolume, Pod, Secret};
use kube::api::{DeleteParams, ListParams, Patch, PatchParams};
use kube::core::{ObjectList, Request};
use kube::{Client, ResourceExt as _};
use serde_json::{Value, json};
use skiff_api::{gateway, mesh, volume};
use skiff_apiserver::authn::bootstrap_token;
use skiff_apiserver::authz::node::user_name;
use skiff_apiserver::node_exposure::NodeExposure;
use skiff_apiserver::pki::ServiceAccountKey;
use skiff_apiserver::pki::revocation::{Revocations, Target};
use skiff_client::Api;
use skiff_util::console::print_advice;

use super::{Planned, file};
use crate::skiff::access::ignore_status_code;
use crate::skiff::commands::{member, token};

/// A node that is to be locked out, with everything that its thief has.
pub(super) struct StolenNode {
    name: String,
    secrets: Vec<Secret>,
    join_tokens: Vec<Secret>,
    /// The claims whose files are stored on the node.
    claims: Vec<String>,
    is_mesh_running: bool,
}

/// Fails if the cluster knows no node with this name, because the name is then probably mistyped.
pub(super) async fn require_known(
    client: &Client,
    name: &str,
    revoked: &Revocations,
) -> anyhow::Result<()> {
    let nodes = Api::<Node>::all(client.clone()).list(&ListParams::default()).await?;
    let user = user_name(name);
    if nodes.iter().any(|node| node.name_any() == name)
        || revoked.contains(&Target::User(user.clone()))
    {
        return Ok(());
    }
    bail!(
        "there is no node {name:?}; `skiffctl get nodes` lists the nodes. If you have already \
         deleted the Node, use --user {user} instead of --node"
    )
}

impl StolenNode {
    pub(super) async fn inspect(client: &Client, dir: &Path, name: &str) -> anyhow::Result<Self> {
        let group = member::fetch_raft_group(dir).await?;
        let of_master = "its thief has the key of the cluster's CA, and you must replace all keys with \
             `skiff restore BACKUP --new-keys --replace`";
        let is_master = group.members.iter().any(|master| master.name == name);
        ensure!(!is_master, "{name} is a master, so {of_master}");
        // Masters that use etcd have no names.
        if group.members.is_empty() {
            eprintln!("warning: if {name} is also a master, {of_master}");
        }
        let of_type =
            ListParams::default().fields(&format!("type={}", bootstrap_token::SECRET_TYPE));
        let system_secrets = Api::<Secret>::namespaced(client.clone(), bootstrap_token::NAMESPACE);
        let secrets = readable_secrets(client, name).await;
        Ok(Self {
            name: name.to_owned(),
            secrets: secrets.with_context(|| format!("cannot list the Secrets of node {name}"))?,
            join_tokens: system_secrets.list(&of_type).await?,
            claims: stored_claims(client, name).await?,
            is_mesh_running: is_mesh_running(client).await?,
        })
    }

    /// Returns the tokens that the thief may have: all join tokens, and the tokens in the node's
    /// Secrets. Nothing tells which join token the node has used.
    pub(super) fn plan_for_tokens(&self, key: &ServiceAccountKey) -> Vec<Planned> {
        let in_secrets = self.secrets.iter().filter_map(|secret| secret_text(secret, "token"));
        let join_tokens = self.join_tokens.iter().filter_map(|secret| {
            let id = secret_text(secret, "token-id")?;
            Some(format!("{id}.{}", secret_text(secret, "token-secret")?))
        });
        let tokens = in_secrets.chain(join_tokens);
        tokens.filter_map(|token| file::plan_for_token(&token, key)).collect()
    }

    /// Removes the node and the join tokens from the cluster, after they have been revoked.
    pub(super) async fn remove(&self, client: &Client, dir: &Path) -> anyhow::Result<()> {
        // Print the losses first. Once the pods are deleted, nothing tells which Secrets they had.
        self.print_losses();
        self.delete_node_and_pods(client).await?;
        for secret in &self.join_tokens {
            token::revoke_token(dir, client, secret).await?;
        }
        Ok(())
    }

    fn print_losses(&self) {
        let name = &self.name;
        if self.secrets.is_empty() {
            println!("skiff: the pods that are on node {name} now have no Secrets");
        } else {
            println!("skiff: replace the values of these Secrets, which node {name} could read:");
        }
        for secret in &self.secrets {
            println!("  {}/{}", secret.namespace().unwrap_or_default(), secret.name_any());
        }
        if !self.claims.is_empty() {
            print_advice(&format!(
                "skiff: the files of these claims were on node {name}; to get them back, run \
                 `skiff restore BACKUP --volume NAMESPACE/CLAIM`:"
            ));
        }
        for claim in &self.claims {
            println!("  {claim}");
        }
        if self.is_mesh_running {
            println!(
                "skiff: the mesh certificates of node {name} cannot be revoked; by default, they \
                 stay valid for up to a day"
            );
        }
    }

    /// Deleting is safe, because the user has declared the machine lost, and because it can no
    /// longer report that its pods have ended. The Node goes first, so that it gets no new pods.
    async fn delete_node_and_pods(&self, client: &Client) -> anyhow::Result<()> {
        let name = &self.name;
        let deleted = delete_node_despite_finalizers(client, name).await;
        ignore_status_code(404, deleted).with_context(|| {
            format!("cannot delete the Node {name}; remove the cause, and repeat this command")
        })?;
        let on_node = ListParams::default().fields(&format!("spec.nodeName={name}"));
        let at_once = DeleteParams::default().grace_period(0);
        for pod in Api::<Pod>::all(client.clone()).list(&on_node).await? {
            let pods = Api::<Pod>::namespaced(client.clone(), &pod.namespace().unwrap_or_default());
            // The name alone could also hit a replacement that a StatefulSet has created by now.
            let uid = kube::api::Preconditions { uid: pod.uid(), resource_version: None };
            let deleted = pods.delete(&pod.name_any(), &at_once.clone().preconditions(uid)).await;
            ignore_status_code(404, ignore_status_code(409, deleted))?;
        }
        println!("skiff: deleted the Node {name} and its pods");
        Ok(())
    }
}

/// A node may add finalizers to its own Node, and a thief could keep the Node in this way.
async fn delete_node_despite_finalizers(client: &Client, name: &str) -> kube::Result<()> {
    let nodes = Api::<Node>::all(client.clone());
    nodes.delete(name, &DeleteParams::default()).await?;
    let no_finalizers = Patch::Merge(json!({"metadata": {"finalizers": null}}));
    nodes.patch(name, &PatchParams::default(), &no_finalizers).await.map(drop)
}

/// Returns the Secrets that the node or one of its pods may read.
async fn readable_secrets(client: &Client, node: &str) -> anyhow::Result<Vec<Secret>> {
    let mut exposure = NodeExposure::new(node);
    for (group, resource) in NodeExposure::RESOURCES {
        let api = Api::<Value>::of_resource(client.clone(), group, "v1", resource, "");
        for object in api.list(&ListParams::default()).await? {
            exposure.add(resource, &object);
        }
    }
    let of_gateway = match exposure.includes_user(gateway::USER) {
        true => secrets_of_gateway(client).await?,
        false => Vec::new(),
    };
    let mut secrets = Api::<Secret>::all(client.clone()).list(&ListParams::default()).await?;
    secrets.retain(|secret| {
        exposure.includes_secret(&secret.namespace().unwrap_or_default(), &secret.name_any())
            || of_gateway.iter().any(|other| other.uid() == secret.uid())
    });
    Ok(secrets)
}

async fn secrets_of_gateway(client: &Client) -> anyhow::Result<Vec<Secret>> {
    let selector = ListParams::default().fields(gateway::SECRET_SELECTOR);
    let mut request = Request::new("/api/v1/secrets").list(&selector)?;
    request.headers_mut().insert("impersonate-user", gateway::USER.parse()?);
    Ok(client.request::<ObjectList<Secret>>(request).await?.items)
}

/// Returns the claims whose files are stored on `node`, as `NAMESPACE/NAME`.
async fn stored_claims(client: &Client, node: &str) -> kube::Result<Vec<String>> {
    let volumes = Api::<PersistentVolume>::all(client.clone()).list(&ListParams::default()).await?;
    let on_node = volumes.into_iter().filter(|stored| volume::home(stored) == Some(node));
    let claims = on_node.filter_map(|stored| {
        let claim = stored.spec?.claim_ref?;
        Some(format!("{}/{}", claim.namespace?, claim.name?))
    });
    Ok(claims.collect())
}

async fn is_mesh_running(client: &Client) -> kube::Result<bool> {
    let namespace = Api::<Namespace>::all(client.clone()).get_opt(mesh::NAMESPACE).await?;
    Ok(namespace.is_some_and(|namespace| namespace.annotations().contains_key(mesh::RUNNING)))
}

fn secret_text(secret: &Secret, key: &str) -> Option<String> {
    String::from_utf8(secret.data.as_ref()?.get(key)?.0.clone()).ok()
}
