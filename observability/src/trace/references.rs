//! Remedies for references to objects and keys that do not exist.

use skiff_api::messages::{self, NO_KEY_FOR_VARIABLE, NO_KEY_FOR_VOLUME};

use super::Answers;
use super::advice::listed;
use crate::cluster::Cluster;
use crate::kind::Kind;
use crate::names::nearest;
use crate::object::Object;

/// Searches for what the references of `user` were meant to name.
#[derive(Clone, Copy)]
pub(super) struct Lookup<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) answers: &'a Answers,
    pub(super) user: &'a Object,
}

impl Lookup<'_> {
    /// For a message such as `configmap "settings" not found`.
    pub(super) fn remedy(self, message: &str) -> Option<String> {
        if message.contains(NO_KEY_FOR_VARIABLE) || message.contains(NO_KEY_FOR_VOLUME) {
            let hint = self.absent_key(message).unwrap_or_default();
            return Some(format!(
                "{hint}Add the key, correct its name, or mark the reference as optional."
            ));
        }
        let (kind, name) = not_found(message)?;
        Some(match self.find(kind, name) {
            Some(_) => format!("Wait for the next attempt: {} {name} exists now.", kind.name()),
            None => self.absent(kind, name),
        })
    }

    /// Offers a similar name, the other kind or another namespace, as far as they exist.
    pub(super) fn absent(self, kind: Kind, name: &str) -> String {
        let word = kind.name();
        let namespace = &self.user.metadata.namespace;
        let create = format!("Create {word} {name} in namespace {namespace}");
        let confused = match kind {
            Kind::ConfigMap => self.find(Kind::Secret, name),
            Kind::Secret => self.find(Kind::ConfigMap, name),
            Kind::Service => {
                [Kind::Deployment, Kind::Pod].into_iter().find_map(|kind| self.find(kind, name))
            }
            _ => None,
        };
        let elsewhere =
            self.answers.elsewhere.get(&(kind, name.to_owned())).and_then(|all| all.first());
        let similar = nearest(name, self.cluster.list(kind, namespace).map(Object::name));
        match (similar, confused, elsewhere) {
            (Some(similar), ..) => {
                format!("Did you mean {similar}? Correct the name, or create {word} {name}.")
            }
            (_, Some(workload), _) if kind == Kind::Service => {
                format!(
                    "{create}: {} has no name in DNS without one (skiffctl expose).",
                    workload.title()
                )
            }
            (_, Some(other), _) => {
                format!("{name} is a {}: refer to it as one.", other.kind.name())
            }
            (.., Some(other)) if kind == Kind::Service && self.user.kind == Kind::Pod => {
                format!(
                    "Namespace {other} has such a Service; its name from here is {name}.{other}."
                )
            }
            (.., Some(other)) => {
                format!("{create}: the one in namespace {other} cannot be used from here.")
            }
            _ => format!("{create}, or correct the name."),
        }
    }

    fn absent_key(self, message: &str) -> Option<String> {
        self.user.data_sources().find_map(|(kind, source)| {
            let object = self.find(kind, &source.name)?;
            let mut wanted = source.items.iter().chain([source]).map(|one| &*one.key);
            let key = wanted.find(|key| {
                !key.is_empty() && message.contains(key) && !object.keys().any(|own| own == *key)
            })?;
            Some(match nearest(key, object.keys()) {
                Some(similar) => format!("Did you mean {similar}? "),
                None if object.keys().next().is_none() => format!("{} is empty. ", object.title()),
                None => {
                    format!("{} has the keys {}. ", object.title(), listed(object.keys(), ", "))
                }
            })
        })
    }

    fn find(&self, kind: Kind, name: &str) -> Option<&Object> {
        self.cluster.find(kind, &self.user.metadata.namespace, name)
    }
}

/// The object that a message misses.
pub(super) fn not_found(message: &str) -> Option<(Kind, &str)> {
    let (before, name) = messages::missing_in(message)?;
    let before = before.trim_end_matches('s').to_lowercase();
    let kind = Kind::RELATED.iter().find(|kind| before.ends_with(&kind.name().to_lowercase()))?;
    Some((*kind, name))
}

/// The objects that a pod needs.
pub(super) fn of_pod<'a>(
    cluster: &'a Cluster,
    pod: &'a Object,
) -> impl Iterator<Item = (Kind, &'a str)> {
    let data =
        pod.data_sources().filter(|(_, one)| !one.optional).map(|(kind, one)| (kind, &*one.name));
    data.chain(pod.claims().map(|name| (Kind::PersistentVolumeClaim, name)))
        .chain(pod.spec.image_pull_secrets.iter().map(|one| (Kind::Secret, &*one.name)))
        .chain(super::container::named_services(cluster, pod).map(|name| (Kind::Service, name)))
}
