//! Builds the advice for a pod that the API server refuses to create.
//!
//! The refusal usually contains the wrong value and the allowed value, but in a form that is hard
//! to read. The advice repeats them as the change that the pod template needs.

use k8s_openapi::api::node::v1::RuntimeClass;
use k8s_openapi::api::scheduling::v1::PriorityClass;
use skiff_api::messages;
use skiff_api::quantity::Quantity;

use super::correction::Correction;
use super::foreign::admission;
use super::references::ReferenceLookup;
use crate::cluster::Cluster;
use crate::reader::name_in;

/// Returns advice for a pod that the API server refused to create with the error `message`. The
/// result is empty if the error is unknown.
pub(super) fn rejected_pod_remedy(message: &str, lookup: ReferenceLookup<'_>) -> String {
    let namespace = &lookup.referrer.metadata.namespace;
    let message_has = |part| message.contains(part);
    if let Some((_, missing)) = message.split_once(messages::MUST_SPECIFY) {
        missing_requests_remedy(missing)
    } else if message_has(messages::EXCEEDED_QUOTA) {
        let change = correct_request_above_quota(message)
            .unwrap_or_else(|| "Run fewer pods, or lower their resource requests.".into());
        format!(
            "{change} Otherwise, raise the ResourceQuota: skiffctl describe quota -n {namespace}"
        )
    } else if message_has(messages::POD_SECURITY) {
        pod_security_remedy(message, namespace)
    } else if message_has(messages::PRIORITY_CLASS) {
        correct_priority_class(message, lookup.cluster)
            .unwrap_or_else(|| "Correct priorityClassName, or create the PriorityClass.".into())
    } else if message_has(messages::RUNTIME_CLASS) {
        correct_runtime_class(message, lookup.cluster)
            .unwrap_or_else(|| "Correct runtimeClassName, or create the RuntimeClass.".into())
    } else if message_has(messages::WEBHOOK_FAILED) {
        "Start the webhook's server, or delete the webhook's configuration: skiffctl get \
         validatingwebhookconfigurations,mutatingwebhookconfigurations"
            .into()
    } else if message_has(messages::DENIED) {
        "Correct the pod template, or change the policy that rejects the pod.".into()
    } else if messages::is_above_limit(message) {
        request_above_default_limit_remedy(message)
    } else if message_has(messages::IS_INVALID) {
        "Correct the invalid field in the pod template.".into()
    } else if message_has(messages::USAGE_PER) || message_has(messages::RATIO_PER) {
        let change = correct_amount_outside_limit_range(message)
            .or_else(|| correct_limit_to_request_ratio(message))
            .unwrap_or_default();
        format!(
            "{change}Keep the pod's requests and limits within the LimitRange: skiffctl describe \
             limitrange -n {namespace}"
        )
    } else {
        lookup.advice_for_missing_object_or_key(message).unwrap_or_default()
    }
}

/// `missing` has the form `limits.cpu for: web; requests.cpu for: web`.
fn missing_requests_remedy(missing: &str) -> String {
    let mut fields = Vec::new();
    for item in missing.split(';') {
        let name = item.split_whitespace().next().unwrap_or_default();
        fields.push(field_for_quota_resource(name));
    }
    format!(
        "Set these requests and limits in each container, because the namespace's ResourceQuota \
         requires them: {}.",
        fields.join(", ")
    )
}

/// Converts the name of a resource in a quota, such as `cpu` or `limits.cpu`, into the field of a
/// container that the quota counts.
fn field_for_quota_resource(name: &str) -> String {
    if name.contains('.') {
        format!("resources.{name}")
    } else {
        format!("resources.requests.{name}")
    }
}

/// `message` ends like `requested: requests.cpu=2, used: requests.cpu=0, limited: requests.cpu=1`.
fn correct_request_above_quota(message: &str) -> Option<String> {
    let first_amount_after = |label: &str| {
        let (name, amount) = word_after(message, label)?.split_once('=')?;
        Some((name, amount.parse::<Quantity>().ok()?))
    };
    let (name, requested) = first_amount_after(admission::QUOTA_REQUESTED)?;
    let (_, used) = first_amount_after(admission::QUOTA_USED)?;
    let (_, limit) = first_amount_after(admission::QUOTA_LIMIT)?;

    let usage = format!("The quota allows {name}={limit}, and {used} is in use.");
    let is_container_resource = ["cpu", "memory"].iter().any(|ending| name.ends_with(ending));
    if !is_container_resource {
        return Some(format!("{usage} Run fewer replicas, or remove what you no longer need."));
    }
    let field = field_for_quota_resource(name);
    if used >= limit {
        return Some(format!("{usage} Run fewer replicas, or lower {field} in all of them."));
    }
    let left = limit - used;
    Some(format!(
        "{usage} Change {field} from {requested} to at most {left} for the whole pod, or run fewer \
         replicas."
    ))
}

/// `message` contains a text like `maximum memory usage per Container is 256Mi, but limit is 1Gi`.
fn correct_amount_outside_limit_range(message: &str) -> Option<String> {
    let (before, after) = message.split_once(messages::USAGE_PER)?;
    let mut words_before = before.rsplit([' ', '[']).filter(|word| !word.is_empty());
    let resource = words_before.next()?;
    let direction = if words_before.next()? == "maximum" { "at most" } else { "at least" };

    let words_after: Vec<&str> =
        after.split([' ', ',', ']']).filter(|word| !word.is_empty()).collect();
    match words_after[..] {
        [_, "is", bound, "but", field, "is", wrong, ..] => Some(format!(
            "Change resources.{field}s.{resource} from {wrong} to {direction} {bound}. "
        )),
        [_, "is", bound, "No", field, ..] => {
            let bound = bound.trim_end_matches('.');
            Some(format!("Set resources.{field}s.{resource} to {direction} {bound}. "))
        }
        _ => None,
    }
}

/// `message` contains a text like `cpu max limit to request ratio per Container is 2, but provided
/// ratio is 4.000000`.
fn correct_limit_to_request_ratio(message: &str) -> Option<String> {
    let (before, after) = message.split_once(admission::RATIO_OF)?;
    let resource = before.rsplit([' ', '[']).next()?;
    let allowed = word_after(after, " is ")?.parse::<Quantity>().ok()?;
    // The error shows a ratio such as 1.5 as the quantity `1500m`.
    let allowed = allowed.millis() as f64 / 1000.0;
    let rule = format!(
        "resources.limits.{resource} may be at most {allowed} times resources.requests.{resource}"
    );

    let (_, reason) = after.split_once(", but ")?;
    let ratio = reason.strip_prefix(admission::PROVIDED_RATIO);
    let ratio = ratio.and_then(|rest| rest.split([' ', ',', ']']).next()?.parse::<f64>().ok());
    Some(match ratio {
        Some(ratio) => format!(
            "{rule}, but it is {ratio} times the request. Raise the request, or lower the limit. "
        ),
        None => format!("{rule}. Set both the request and the limit. "),
    })
}

/// `message` ends like `Invalid value: "1Gi": must be less than or equal to memory limit of 256Mi`.
fn request_above_default_limit_remedy(message: &str) -> String {
    let request = word_after(message, admission::INVALID_VALUE);
    let limit = word_after(message, admission::LIMIT_OF);
    let cause = "the default limit from the namespace's LimitRange is lower than the request";
    match request.zip(limit) {
        Some((request, limit)) => {
            let request = request.trim_matches(['"', ':']);
            format!(
                "Change the request from {request} to at most {limit}, or set a limit of at least \
                 {request}, because {cause}."
            )
        }
        None => format!("Set a limit in addition to the request, because {cause}."),
    }
}

fn pod_security_remedy(message: &str, namespace: &str) -> String {
    let violated =
        admission::POD_SECURITY_FIXES.iter().filter(|(check, _)| message.contains(check));
    let fixes: Vec<&str> = violated.map(|(_, fix)| *fix).collect();
    let list = if fixes.is_empty() { String::new() } else { format!(": {}", fixes.join("; ")) };
    format!(
        "Change these fields of the pod{list}. If the pod needs these privileges, change the \
         label pod-security.kubernetes.io/enforce of namespace {namespace}."
    )
}

fn correct_priority_class(message: &str, cluster: &Cluster) -> Option<String> {
    let wrong = word_after(message, admission::PRIORITY_CLASS_NAME)?;
    let classes: Vec<PriorityClass> = cluster.read_all("").unwrap_or_default();
    let names = || classes.iter().map(|class| name_in(&class.metadata));
    // The classes of the system would let the pod evict almost any other pod.
    let names_for_users = names().filter(|name| !name.starts_with("system-"));
    let correction = match wrong.starts_with("system-") {
        true => Correction::find(wrong, names()),
        false => Correction::find(wrong, names_for_users),
    };
    Some(missing_class_remedy("PriorityClass", "priorityClassName", wrong, correction))
}

fn correct_runtime_class(message: &str, cluster: &Cluster) -> Option<String> {
    let (_, wrong) = messages::missing_in(message)?;
    let classes: Vec<RuntimeClass> = cluster.read_all("").unwrap_or_default();
    let correction = Correction::find(wrong, classes.iter().map(|class| name_in(&class.metadata)));
    Some(missing_class_remedy("RuntimeClass", "runtimeClassName", wrong, correction))
}

fn missing_class_remedy(
    kind: &str,
    field: &str,
    wrong: &str,
    correction: Option<Correction>,
) -> String {
    let change = match correction {
        Some(correction) => correction.advise_or(field, "remove the field"),
        None => format!("Correct or remove {field}: {wrong}"),
    };
    format!("{change}. Create the {kind} {wrong} only if the pod needs a new class.")
}

/// Returns the word that follows `label` in `text`.
fn word_after<'a>(text: &'a str, label: &str) -> Option<&'a str> {
    let (_, rest) = text.split_once(label)?;
    rest.split([' ', ',', ']']).next()
}
