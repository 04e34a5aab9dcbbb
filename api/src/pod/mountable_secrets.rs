//! Limits a pod to the Secrets that its ServiceAccount lists.
//!
//! The limit applies if the ServiceAccount has the annotation [`ANNOTATION`]. Unlike Kubernetes,
//! Skiff also checks projected volumes and CSI volumes, because a pod could otherwise use any
//! Secret through them.

use k8s_openapi::api::core::v1::{Container, PodSpec, ServiceAccount, Volume};

use super::ephemeral_as_container;

/// The annotation of a ServiceAccount that turns the limit on.
pub const ANNOTATION: &str = "kubernetes.io/enforce-mountable-secrets";

/// A Secret that a pod uses, but that the pod's ServiceAccount does not list.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{user} with secret.secretName={secret:?} is not allowed because service account {account} \
     does not reference that secret"
)]
pub struct UnlistedSecret {
    /// The part of the pod that uses the Secret, such as `volume config`.
    user: String,
    secret: String,
    account: String,
    /// The ServiceAccount's field that must list the Secret.
    field: &'static str,
}

impl UnlistedSecret {
    /// Tells the user how to allow the Secret.
    pub fn advice(&self) -> String {
        format!("add {} to the field {} of the ServiceAccount", self.secret, self.field)
    }
}

/// Whether this value of [`ANNOTATION`] turns the limit on. These are the spellings of true in Go.
pub fn is_enforced(annotation: &str) -> bool {
    matches!(annotation, "1" | "t" | "T" | "true" | "True" | "TRUE")
}

/// Checks that `account` lets a pod use all the Secrets that `pod` refers to.
pub fn check(account: &ServiceAccount, pod: &PodSpec) -> Result<(), UnlistedSecret> {
    let annotation = account.metadata.annotations.as_ref().and_then(|all| all.get(ANNOTATION));
    if !annotation.is_some_and(|value| is_enforced(value)) {
        return Ok(());
    }
    let unlisted = |user: String, secret: &str, field| UnlistedSecret {
        user,
        secret: secret.to_owned(),
        account: account.metadata.name.clone().unwrap_or_default(),
        field,
    };
    let is_unlisted = |secret: &&str| {
        !account.secrets.iter().flatten().any(|listed| listed.name.as_deref() == Some(*secret))
    };

    for volume in pod.volumes.iter().flatten() {
        if let Some(secret) = secrets_of_volume(volume).find(is_unlisted) {
            return Err(unlisted(format!("volume {}", volume.name), secret, "secrets"));
        }
    }
    let ephemeral = pod.ephemeral_containers.iter().flatten().map(ephemeral_as_container);
    let ephemeral = Vec::from_iter(ephemeral);
    for container in pod.init_containers.iter().flatten().chain(&pod.containers).chain(&ephemeral) {
        if let Some(secret) = secrets_of_container(container).find(is_unlisted) {
            return Err(unlisted(format!("container {}", container.name), secret, "secrets"));
        }
    }
    let listed_for_pulls = account.image_pull_secrets.as_deref().unwrap_or_default();
    match pod.image_pull_secrets.iter().flatten().find(|secret| !listed_for_pulls.contains(secret))
    {
        Some(secret) => Err(unlisted("image pull".into(), &secret.name, "imagePullSecrets")),
        None => Ok(()),
    }
}

/// Iterates over the Secrets that the container's environment variables refer to.
pub fn secrets_of_container(container: &Container) -> impl Iterator<Item = &str> {
    let variables = container.env.iter().flatten();
    let keys =
        variables.filter_map(|variable| variable.value_from.as_ref()?.secret_key_ref.as_ref());
    let whole = container.env_from.iter().flatten().filter_map(|from| from.secret_ref.as_ref());
    keys.map(|key| key.name.as_str()).chain(whole.map(|secret| secret.name.as_str()))
}

fn secrets_of_volume(volume: &Volume) -> impl Iterator<Item = &str> {
    let plain = volume.secret.as_ref().and_then(|source| source.secret_name.as_deref());
    let of_driver = volume.csi.as_ref().and_then(|csi| csi.node_publish_secret_ref.as_ref());
    let sources = volume.projected.iter().flat_map(|volume| volume.sources.iter().flatten());
    let projected = sources.filter_map(|source| Some(source.secret.as_ref()?.name.as_str()));
    plain.into_iter().chain(of_driver.map(|secret| secret.name.as_str())).chain(projected)
}
