//! Decides which objects belong to a workload, by adopting and releasing objects.
//!
//! A workload finds its objects by a label selector. For example, a ReplicaSet finds its pods in
//! this way. But labels can change, and two selectors can match the same object. Each object
//! therefore also has an owner reference to the one workload that controls it. To *claim* objects
//! is to make these references agree with the selector:
//!
//! - The workload keeps the objects that refer to it and match its selector.
//! - It *adopts* orphans, which are matching objects without a controller.
//! - It *releases* the objects that refer to it but no longer match.
//!
//! Before an adoption, the owner is read again from the API server. A stale cache might not show
//! that the owner is being deleted. An adopted object would then be deleted together with the
//! owner.

use std::sync::Arc;

use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::api::{Patch, PatchParams};
use kube::core::Selector;
use kube::{Client, Resource};
use serde::de::DeserializeOwned;
use serde_json::json;
use skiff_client::Api;
use tracing::debug;

use crate::framework::error::{ApiErrorContext, Error, ignore_not_found};
use crate::framework::meta;

/// The objects that an owner keeps, adopts and releases.
#[derive(Debug, PartialEq)]
pub(crate) struct OwnershipPlan<T> {
    /// The objects that belong to the owner and match its selector, including terminating objects.
    pub(crate) owned: Vec<Arc<T>>,
    /// The objects that match the selector and have no controller yet.
    pub(crate) adopt: Vec<Arc<T>>,
    /// The objects that belong to the owner but no longer match its selector.
    pub(crate) release: Vec<Arc<T>>,
}

/// Decides which of the `candidates` the owner keeps, adopts and releases. A terminating owner
/// adopts nothing and releases nothing.
pub(crate) fn plan_adoptions_and_releases<T: Resource>(
    owner_uid: &str,
    owner_is_terminating: bool,
    selector: &Selector,
    candidates: Vec<Arc<T>>,
) -> OwnershipPlan<T> {
    let mut claim = OwnershipPlan { owned: Vec::new(), adopt: Vec::new(), release: Vec::new() };
    for candidate in candidates {
        let metadata = candidate.meta();
        let matches_selector = meta::selects(selector, metadata);

        match meta::controller_of(metadata) {
            // Never take an object away from another controller.
            Some(controller) if controller.uid != owner_uid => {}
            // The object belongs to this owner and still matches the selector.
            Some(_) if matches_selector => claim.owned.push(candidate),
            // The garbage collector handles the objects of a terminating owner.
            Some(_) if owner_is_terminating => {}
            // The object belongs to this owner, but no longer matches the selector.
            Some(_) => claim.release.push(candidate),
            // Adopt a matching orphan, unless the orphan or the owner is terminating.
            None => {
                let either_is_terminating = owner_is_terminating || meta::is_deleting(metadata);
                if matches_selector && !either_is_terminating {
                    claim.adopt.push(candidate);
                }
            }
        }
    }
    claim
}

/// Makes `owner` the controller of the objects in `plan.adopt`, and removes its owner reference
/// from the objects in `plan.release`. Returns all objects that the owner has afterwards. Each
/// adopted object is returned in the version from the API server's response.
pub(crate) async fn apply_adoptions_and_releases<O, T>(
    client: &Client,
    owner: &O,
    plan: OwnershipPlan<T>,
) -> Result<Vec<Arc<T>>, Error>
where
    O: Resource<DynamicType = (), Scope = NamespaceResourceScope> + DeserializeOwned,
    T: Resource<DynamicType = (), Scope = NamespaceResourceScope> + DeserializeOwned,
{
    let namespace = meta::namespace(owner.meta());
    let api: Api<T> = Api::namespaced(client.clone(), namespace);
    let mut owned = plan.owned;

    for object in plan.release {
        remove_owner_reference(&api, meta::uid(owner.meta()), &object).await?;
    }
    if plan.adopt.is_empty() {
        return Ok(owned);
    }

    // The cache may be stale, so ask the API server whether the owner still exists.
    let owner_api: Api<O> = Api::namespaced(client.clone(), namespace);
    let owner_name = meta::name(owner.meta());
    let result = owner_api.get(owner_name).await;
    let latest_owner =
        ignore_not_found(result).with_action_context(|| format!("get owner {owner_name}"))?;
    let may_adopt = latest_owner.is_some_and(|latest| {
        let is_same_object = latest.meta().uid == owner.meta().uid;
        is_same_object && !meta::is_deleting(latest.meta())
    });
    if !may_adopt {
        // The owner is deleted or terminating, and it may have left its objects without an owner on
        // purpose. So do not adopt them. Return an error, because the controller would otherwise
        // continue and create replacements for them.
        return Err(Error::Unfinished(format!(
            "cannot adopt orphans, because {} {owner_name} is deleted or terminating; orphans \
             are objects that match its selector and have no controller",
            O::kind(&())
        )));
    }

    for object in plan.adopt {
        let owner_reference = meta::controller_reference(owner);
        if let Some(adopted) = adopt_object(&api, owner_reference, &object).await? {
            owned.push(adopted);
        }
    }
    Ok(owned)
}

/// Makes `owner` the controller of `object`. Returns the updated object, or `None` if the object no
/// longer exists.
async fn adopt_object<T>(
    api: &Api<T>,
    owner: OwnerReference,
    object: &T,
) -> Result<Option<Arc<T>>, Error>
where
    T: Resource<DynamicType = ()> + DeserializeOwned,
{
    let name = meta::name(object.meta());
    let mut owners = object.meta().owner_references.clone().unwrap_or_default();
    owners.retain(|reference| reference.uid != owner.uid);
    owners.push(owner);

    let adopted = patch_owners(api, object, owners).await?;
    debug!(name, "adopted an object that had no controller");
    Ok(adopted.map(Arc::new))
}

/// Removes the owner reference with the UID `owner_uid` from `object`.
async fn remove_owner_reference<T>(api: &Api<T>, owner_uid: &str, object: &T) -> Result<(), Error>
where
    T: Resource<DynamicType = ()> + DeserializeOwned,
{
    let mut owners = object.meta().owner_references.clone().unwrap_or_default();
    owners.retain(|owner| owner.uid != owner_uid);
    patch_owners(api, object, owners).await?;
    debug!(
        name = meta::name(object.meta()),
        "released an object that no longer matches its owner's selector"
    );
    Ok(())
}

/// Replaces the owner references of `object`. Returns the updated object, or `None` if the object
/// no longer exists.
///
/// The patch contains the object's UID and `resourceVersion`, so the API server rejects the patch
/// if the object has changed since it was read.
pub(crate) async fn patch_owners<T>(
    api: &Api<T>,
    object: &T,
    owners: Vec<OwnerReference>,
) -> Result<Option<T>, Error>
where
    T: Resource<DynamicType = ()> + DeserializeOwned,
{
    let name = meta::name(object.meta());
    let patch = json!({ "metadata": {
        "uid": object.meta().uid,
        "resourceVersion": object.meta().resource_version,
        "ownerReferences": owners,
    }});
    let patched = api.patch(name, &PatchParams::default(), &Patch::Merge(&patch)).await;
    ignore_not_found(patched)
        .with_action_context(|| format!("set owners of {} {name}", T::kind(&())))
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;

    use super::*;
    use crate::testing;

    fn pod_with_owner(name: &str, app: &str, owner: Option<&str>, deleting: bool) -> Arc<Pod> {
        let mut pod = testing::pod(name);
        pod.metadata.labels = testing::labels(&[("app", app)]);
        pod.metadata.owner_references = owner.map(|uid| testing::controlled_by("ReplicaSet", uid));
        pod.metadata.deletion_timestamp = deleting.then(|| meta::time(meta::now()));
        Arc::new(pod)
    }

    #[test]
    fn candidates_are_sorted_by_owner_and_selector() {
        let candidates = vec![
            pod_with_owner("mine", "web", Some("uid-rs"), false),
            pod_with_owner("mine-deleting", "web", Some("uid-rs"), true),
            pod_with_owner("mine-relabelled", "debug", Some("uid-rs"), false),
            pod_with_owner("both", "debug", Some("uid-rs"), true),
            pod_with_owner("foreign", "web", Some("uid-other"), false),
            pod_with_owner("orphan", "web", None, false),
            pod_with_owner("orphan-deleting", "web", None, true),
            pod_with_owner("orphan-other", "db", None, false),
        ];
        let selector: Selector = [("app", "web")].into_iter().collect();
        let names = |pods: &[Arc<Pod>]| {
            pods.iter().map(|pod| meta::name(&pod.metadata).to_owned()).collect::<Vec<_>>()
        };
        let cases = [
            (
                "living owner",
                false,
                vec!["mine", "mine-deleting"],
                vec!["orphan"],
                vec!["mine-relabelled", "both"],
            ),
            ("dying owner", true, vec!["mine", "mine-deleting"], vec![], vec![]),
        ];
        for (name, deleting, owned, adopt, release) in cases {
            let claim =
                plan_adoptions_and_releases("uid-rs", deleting, &selector, candidates.clone());
            assert_eq!(names(&claim.owned), owned, "{name}");
            assert_eq!(names(&claim.adopt), adopt, "{name}");
            assert_eq!(names(&claim.release), release, "{name}");
        }
        let everything =
            plan_adoptions_and_releases("uid-rs", false, &Selector::default(), candidates);
        assert!(everything.adopt.is_empty(), "an empty selector selects nothing");
    }

    #[tokio::test]
    async fn a_deleted_owner_fails_to_adopt_orphans() {
        let (client, _) = testing::fake_server([404]);
        let adopt = vec![pod_with_owner("orphan", "web", None, false)];
        let claim = OwnershipPlan { owned: Vec::new(), adopt, release: Vec::new() };
        let claimed = apply_adoptions_and_releases(&client, &testing::pod("owner"), claim).await;
        assert!(matches!(claimed, Err(Error::Unfinished(_))));
    }
}
