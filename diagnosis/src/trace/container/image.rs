//! Builds the trace step of a container's image. The step shows whether the image was pulled, and
//! whether its tag still refers to the image that is running.

use k8s_openapi::api::core::v1::Node;
use skiff_api::{messages, reasons};

use super::TracedContainer;
use crate::facts::ImageFacts;
use crate::kind::Kind;
use crate::names::is_typo;
use crate::trace::advice::{self, contains_any_phrase};
use crate::trace::correction::Correction;
use crate::trace::foreign::{registry, system};
use crate::trace::{Stage, Step};

/// These reasons in a container's `waiting` state mean that its image is not available.
const IMAGE_FAILURE_REASONS: &[&str] = &[
    reasons::INVALID_IMAGE_NAME,
    reasons::IMAGE_INSPECT_ERROR,
    reasons::ERR_IMAGE_NEVER_PULL,
    reasons::ERR_IMAGE_PULL,
    reasons::IMAGE_PULL_BACK_OFF,
];

/// The name of a missing image may differ by this many edits from the image that the user meant.
const MAX_TYPOS: usize = 2;

impl TracedContainer<'_> {
    pub(super) fn diagnose_container_image(&self) -> Step {
        let step = self.new_trace_step_for_container(Stage::Image);
        let image = &self.spec.image;
        let state = &self.status.state;
        let image_failure = self
            .abnormal_waiting_state()
            .filter(|waiting| IMAGE_FAILURE_REASONS.contains(&waiting.reason.as_str()));
        if let Some(waiting) = image_failure {
            let event = self.newest_event(reasons::FAILED, &messages::pull_failed(image));
            let message = event.map_or(&waiting.message, |event| &event.message);
            return step.failed(message, &self.image_failure_remedy(&waiting.reason, message));
        }
        if state.running.is_some()
            && self.image_info_reported_by_node().is_some_and(ImageFacts::is_rebuilt)
        {
            return step.warning(
                &format!(
                    "Container {} runs an earlier build of its image: the tag {image} now \
                     refers to a different image",
                    self.spec.name
                ),
                &format!(
                    "Give each build a different tag, or {}",
                    advice::how_to_replace_pod(self.cluster, self.pod)
                ),
            );
        }
        if let Some(pulled) = self.newest_event(reasons::PULLED, "") {
            let is_fallback = messages::is_fallback(&pulled.message);
            if let Some(failure) =
                self.newest_event(reasons::REGISTRY_FAILED, "").filter(|_| is_fallback)
            {
                let remedy = "If the registry has a newer image, fix the registry's error and \
                              create the pod again.";
                return step.with_creation_time_of(pulled).warning(&failure.message, remedy);
            }
            let is_local = pulled.message.contains(messages::ALREADY_PRESENT);
            let message =
                if is_local { &format!("{image} is on the node") } else { &pulled.message };
            return step.with_creation_time_of(pulled).done_with_message(message);
        }
        if state.running.is_some()
            || state.terminated.is_some()
            || self.abnormal_waiting_state().is_some()
        {
            return step.done_with_message(&format!("{image} is on the node"));
        }
        match self.newest_event(reasons::PULLING, "") {
            Some(pulling) => step.with_creation_time_of(pulling).mark_as_waiting(&pulling.message),
            None => self
                .new_trace_step_for_container(Stage::Node)
                .mark_as_waiting("Preparing the pod's volumes and network"),
        }
    }

    fn image_info_reported_by_node(&self) -> Option<&ImageFacts> {
        self.answers.facts.current_facts_of(self.pod)?.images.get(&self.spec.name)
    }

    /// Returns advice for an image that is not available. It first considers the image's name and
    /// pull policy, then the pod's pull Secrets, then errors with a definite cause, then the node's
    /// images, and finally the registry's other errors.
    fn image_failure_remedy(&self, reason: &str, message: &str) -> String {
        let image = &self.spec.image;
        let load_command = format!("docker save {image} | skiffctl image load -");
        let other_tags =
            self.image_info_reported_by_node().map_or(&[][..], |facts| &facts.other_tags);
        // Remove the image's name from the error, because the name could contain one of the phrases
        // by chance.
        let pull_error = message.replace(&format!("\"{image}\""), "");
        let error_has = |parts: &[&str]| contains_any_phrase(&pull_error, parts);
        if reason == reasons::INVALID_IMAGE_NAME && image.contains(['$', '{']) {
            "Replace the placeholder with the name of an image, because variables are not \
             expanded in the field image."
                .into()
        } else if reason == reasons::INVALID_IMAGE_NAME {
            invalid_image_name_remedy(image)
        } else if self.spec.image_pull_policy == "Always" && error_has(&[messages::IF_NOT_PRESENT])
        {
            "Set imagePullPolicy: IfNotPresent. The node has the image, but the policy Always \
             (the default for :latest) pulls it from a registry."
                .into()
        } else if let Some(remedy) = self.pull_secret_remedy() {
            remedy
        } else if let Some(remedy) = self.remedy_unrelated_to_image_name(&pull_error) {
            remedy
        } else if !other_tags.is_empty() {
            let existing = other_tags.iter().map(|name| short_image_name(name));
            let correction = Correction::find(short_image_name(image), existing);
            let change =
                correction.map(|correction| format!(" {}.", correction.advise("the image")));
            let other_cause = if error_has(registry::UNREACHABLE) {
                "The node cannot reach the registry, so check the node's network. "
            } else {
                ""
            };
            format!(
                "{other_cause}Check the tag: the node has this image as {}.{}",
                other_tags.join(", "),
                change.unwrap_or_default()
            )
        } else if let Some(correction) = self.correct_image_name() {
            let other_cause = if error_has(registry::UNREACHABLE) {
                "check that the node can reach the registry"
            } else {
                "the image may be private and need imagePullSecrets"
            };
            format!(
                "{}, which the node has. If the name is right, {other_cause}. For a local image: \
                 {load_command}",
                correction.advise("the image")
            )
        } else if reason == reasons::ERR_IMAGE_NEVER_PULL {
            format!(
                "Check the image's name. Change imagePullPolicy so that the node pulls the \
                 image, or load the image: {load_command}"
            )
        } else if error_has(registry::NO_ACCESS) {
            match self.pod.spec.image_pull_secrets.first() {
                Some(secret) => format!(
                    "Check the image's name, and check the server and credentials in Secret {}.",
                    secret.name
                ),
                None => {
                    "Check the image's name and tag. A private image needs imagePullSecrets.".into()
                }
            }
        } else if error_has(registry::UNREACHABLE) {
            format!(
                "Check the image's name and tag, and check that the node can reach the \
                 registry. For a local image: {load_command}"
            )
        } else {
            format!("Check the image's name and tag. For a local image: {load_command}")
        }
    }

    /// Returns advice if `pull_error` has a definite cause that another name or tag cannot fix.
    fn remedy_unrelated_to_image_name(&self, pull_error: &str) -> Option<String> {
        let error_has = |parts: &[&str]| contains_any_phrase(pull_error, parts);
        let remedy = if error_has(registry::RATE_LIMIT) {
            "Wait for the registry's rate limit to end, or log in with imagePullSecrets.".into()
        } else if error_has(registry::OTHER_PLATFORM) {
            "Build the image for the node's architecture: docker build --platform.".into()
        } else if error_has(system::NO_SPACE) {
            format!("Free disk space on node {}.", self.pod.spec.node_name)
        } else if error_has(registry::UNTRUSTED) {
            "Add the registry's CA certificate to /etc/docker/certs.d on the node. If the \
             registry uses plain HTTP, list it in Docker's insecure-registries."
                .into()
        } else {
            return None;
        };
        Some(remedy)
    }

    /// Finds an image on the pod's node whose name differs from the container's image only by a
    /// typo.
    fn correct_image_name(&self) -> Option<Correction> {
        let node = self.cluster.read::<Node>("", &self.pod.spec.node_name)?;
        let images = node.status?.images?;
        let names = images.iter().flat_map(|image| image.names.iter().flatten());
        let tagged_names: Vec<&str> =
            names.filter(|name| !name.contains('@')).map(|name| short_image_name(name)).collect();

        let wanted = short_image_name(&self.spec.image);
        let repositories = || tagged_names.iter().map(|name| repository_of(name));
        if repositories().any(|repository| repository == repository_of(wanted)) {
            return None;
        }
        let repository =
            repositories().find(|other| is_typo(repository_of(wanted), other, MAX_TYPOS))?;
        let in_repository = || tagged_names.iter().filter(|name| repository_of(name) == repository);
        let wanted_tag = &wanted[repository_of(wanted).len()..];
        let with_same_tag = in_repository().find(|name| name.ends_with(wanted_tag));
        Some(Correction::to(wanted, with_same_tag.or(in_repository().next())?))
    }

    /// Returns advice if one of the pod's `imagePullSecrets` is missing or has the wrong type.
    fn pull_secret_remedy(&self) -> Option<String> {
        if !self.cluster.may_read(Kind::Secret) || self.spec.image_pull_policy == "Never" {
            return None;
        }
        self.pod.spec.image_pull_secrets.iter().find_map(|reference| {
            let Some(secret) = self.find_in_namespace(Kind::Secret, &reference.name) else {
                let remedy =
                    self.reference_lookup().missing_object_remedy(Kind::Secret, &reference.name);
                return Some(format!(
                    "imagePullSecrets refers to a Secret that does not exist. {remedy}"
                ));
            };
            (!secret.r#type.starts_with("kubernetes.io/docker")).then(|| {
                format!(
                    "Secret {} has the type {}, which is ignored when images are pulled. Create \
                     the Secret with skiffctl create secret docker-registry.",
                    reference.name, secret.r#type
                )
            })
        })
    }
}

fn invalid_image_name_remedy(image: &str) -> String {
    let rule = "Write the image as [REGISTRY/]NAME[:TAG], with the name in lower case and without \
                https://.";
    let without_scheme = image.rsplit("://").next().unwrap_or(image).trim();
    let repository = repository_of(without_scheme);
    let repaired = repository.to_lowercase() + &without_scheme[repository.len()..];
    if repaired == image {
        return rule.to_owned();
    }
    format!("{}. {rule}", Correction::to(image, &repaired).advise("the image"))
}

/// Removes the default registry from the name of an image, because users do not write it.
fn short_image_name(name: &str) -> &str {
    let name = name.strip_prefix("docker.io/").unwrap_or(name);
    name.strip_prefix("library/").unwrap_or(name)
}

/// Returns the name of an image without its tag.
fn repository_of(name: &str) -> &str {
    match name.rsplit_once(':') {
        // A colon before a slash belongs to the port of a registry.
        Some((repository, tag)) if !tag.contains('/') => repository,
        _ => name,
    }
}
