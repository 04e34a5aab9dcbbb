//! Builds the advice for broken references: a missing object, or a missing key of a ConfigMap or
//! Secret.

use skiff_api::messages::{self, NO_KEY_FOR_VARIABLE, NO_KEY_FOR_VOLUME};

use super::Answers;
use super::correction::Correction;
use crate::cluster::Cluster;
use crate::kind::Kind;
use crate::object::Object;

/// Searches for the object or key that the user probably meant in a broken reference.
#[derive(Clone, Copy)]
pub(super) struct ReferenceLookup<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) answers: &'a Answers,
    /// The object, usually a pod, whose references to other objects (such as ConfigMaps and
    /// Secrets) are being checked.
    pub(super) referrer: &'a Object,
}

impl ReferenceLookup<'_> {
    /// Returns advice for an error about a missing object or key, such as
    /// `configmap "settings" not found`. Returns `None` for any other error.
    pub(super) fn advice_for_missing_object_or_key(self, message: &str) -> Option<String> {
        if message.contains(NO_KEY_FOR_VARIABLE) || message.contains(NO_KEY_FOR_VOLUME) {
            let correction = self.correct_missing_key(message).unwrap_or_default();
            return Some(format!(
                "{correction}Add the key if it is really missing, or mark the reference as \
                 optional."
            ));
        }
        let (kind, name) = missing_object_in(message)?;
        Some(match self.find_in_namespace(kind, name) {
            Some(_) => {
                format!("Wait for the next attempt, because {} {name} exists now.", kind.name())
            }
            None => self.missing_object_remedy(kind, name),
        })
    }

    /// Returns advice for a reference to an object that does not exist. If possible, the advice
    /// points to an object with a similar name, an object of another kind, or an object in another
    /// namespace.
    pub(super) fn missing_object_remedy(self, kind: Kind, name: &str) -> String {
        let kind_name = kind.name();
        let namespace = &self.referrer.metadata.namespace;
        let create = format!("Create {kind_name} {name} in namespace {namespace}");
        let of_other_kind = match kind {
            Kind::ConfigMap => self.find_in_namespace(Kind::Secret, name),
            Kind::Secret => self.find_in_namespace(Kind::ConfigMap, name),
            Kind::Service => [Kind::Deployment, Kind::Pod]
                .into_iter()
                .find_map(|kind| self.find_in_namespace(kind, name)),
            _ => None,
        };
        let elsewhere = self
            .answers
            .elsewhere
            .get(&(kind, name.to_owned()))
            .and_then(|namespaces| namespaces.first());
        // An automatic object, such as the ServiceAccount `default`, is suggested only for a typo.
        let all_names = self.cluster.list(kind, namespace).map(Object::name);
        let correction = Correction::find_typo(name, all_names)
            .or_else(|| Correction::find(name, names_made_by_users(self.cluster, kind, namespace)));
        match (correction, of_other_kind, elsewhere) {
            (Some(correction), ..) if correction.is_similar => {
                format!("{}, or create {kind_name} {name}.", correction.advise("the name"))
            }
            (_, Some(workload), _) if kind == Kind::Service => {
                format!(
                    "{create}, because {} has no name in DNS without a Service. \
                     `skiffctl expose` creates a Service.",
                    workload.kind_and_name()
                )
            }
            (_, Some(other), _) => {
                let other_kind = other.kind.name();
                format!(
                    "{name} is a {other_kind}, so change the reference from a {kind_name} to a \
                     {other_kind}."
                )
            }
            (.., Some(other)) if kind == Kind::Service && self.referrer.kind == Kind::Pod => {
                format!(
                    "Namespace {other} has a Service with this name. To reach it from this \
                     namespace, use the name {name}.{other}."
                )
            }
            (.., Some(other)) => {
                format!(
                    "{create}, because the one in namespace {other} cannot be used from another \
                     namespace."
                )
            }
            (Some(correction), ..) => {
                format!("{create}. {} instead.", correction.advise("the name"))
            }
            (None, ..) => format!("{create}, or correct the name."),
        }
    }

    /// Returns advice for the missing key of a ConfigMap or Secret that `message` mentions. The
    /// advice suggests a similar key, or lists the existing keys.
    fn correct_missing_key(self, message: &str) -> Option<String> {
        self.referrer.config_map_and_secret_refs().find_map(|(kind, source)| {
            let object = self.find_in_namespace(kind, &source.name)?;
            let mut wanted = source.items.iter().chain([source]).map(|item| &*item.key);
            let key = wanted.find(|key| {
                !key.is_empty()
                    && message.contains(key)
                    && !object.data_keys().any(|existing| existing == *key)
            })?;
            let title = object.kind_and_name();
            Some(match Correction::find(key, object.data_keys()) {
                Some(correction) => {
                    format!("{} in the reference to {title}. ", correction.advise("the key"))
                }
                None => format!("{title} is empty, so it has no key {key}. "),
            })
        })
    }

    fn find_in_namespace(&self, kind: Kind, name: &str) -> Option<&Object> {
        self.cluster.get_by_kind_and_name(kind, &self.referrer.metadata.namespace, name)
    }
}

/// Returns the names of the objects of a kind in `namespace`. It leaves out the objects that
/// Kubernetes creates in every namespace, and the Secrets in which tools keep their state.
pub(super) fn names_made_by_users<'a>(
    cluster: &'a Cluster,
    kind: Kind,
    namespace: &'a str,
) -> impl Iterator<Item = &'a str> {
    let is_automatic = |object: &&Object| match object.kind {
        Kind::ConfigMap => object.name() == "kube-root-ca.crt",
        Kind::Service => object.name() == "kubernetes",
        Kind::ServiceAccount => object.name() == "default",
        _ => object.r#type.starts_with("helm.sh/"),
    };
    cluster.list(kind, namespace).filter(move |object| !is_automatic(object)).map(Object::name)
}

/// Returns the kind and name of the object that an error message reports as not found.
pub(super) fn missing_object_in(message: &str) -> Option<(Kind, &str)> {
    let (before, name) = messages::missing_in(message)?;
    let before = before.trim_end_matches('s').to_lowercase();
    let kind = Kind::RELATED.iter().find(|kind| before.ends_with(&kind.name().to_lowercase()))?;
    Some((*kind, name))
}

/// Returns the kind and name of each object that a pod needs: its ConfigMaps, Secrets and claims,
/// and the Services that it connects to.
pub(super) fn objects_needed_by<'a>(
    cluster: &'a Cluster,
    pod: &'a Object,
) -> impl Iterator<Item = (Kind, &'a str)> {
    let config_maps_and_secrets = pod
        .config_map_and_secret_refs()
        .filter(|(_, source)| !source.optional)
        .map(|(kind, source)| (kind, &*source.name));
    let claims = pod.claim_names().map(|name| (Kind::PersistentVolumeClaim, name));
    let pull_secrets =
        pod.spec.image_pull_secrets.iter().map(|secret| (Kind::Secret, &*secret.name));
    let services =
        super::container::referenced_service_names(cluster, pod).map(|name| (Kind::Service, name));
    config_maps_and_secrets.chain(claims).chain(pull_secrets).chain(services)
}
