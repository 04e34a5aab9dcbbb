//! Tracks which ResourceClaims and ResourceClaimTemplates exist. A pod remains pending until all
//! claims and templates that it refers to exist.
//!
//! Skiff's scheduler checks only that these objects exist. It does not allocate devices for the
//! claims.

use std::collections::HashSet;

use kube::Resource;
use skiff_client::{Change, Key};

use crate::pod_info::PodInfo;
use crate::volumes::ClaimError;

/// The names of all ResourceClaims and ResourceClaimTemplates in the cluster.
#[derive(Debug, Clone, Default)]
pub(crate) struct ResourceClaims {
    pub(crate) claims: ExistingNames,
    pub(crate) templates: ExistingNames,
}

impl ResourceClaims {
    /// Checks that all ResourceClaims and templates that `pod` refers to exist. The error reports
    /// the first missing object.
    pub(crate) fn check_resource_claims_exist(&self, pod: &PodInfo) -> Result<(), ClaimError> {
        for claim in pod.spec.resource_claims.iter().flatten() {
            let references = [
                ("ResourceClaim", &self.claims, &claim.resource_claim_name),
                ("ResourceClaimTemplate", &self.templates, &claim.resource_claim_template_name),
            ];
            for (kind, existing, name) in references {
                let Some(name) = name else { continue };
                let key = Key::new(&pod.namespace, name);
                if !existing.0.contains(&key) {
                    return Err(ClaimError::NoResourceClaim { kind, key: key.to_string() });
                }
            }
        }
        Ok(())
    }
}

/// The namespaces and names of all existing objects of one kind: ResourceClaims or
/// ResourceClaimTemplates.
///
/// The scheduler starts without waiting for the full list of these objects. So while the list is
/// still loading, only the pods that refer to such objects are delayed.
#[derive(Debug, Clone, Default)]
pub(crate) struct ExistingNames(HashSet<Key>);

impl ExistingNames {
    /// Updates this set of object names from one watch event. Returns `true` if the event adds an
    /// object that was not in the set.
    pub(crate) fn apply(&mut self, change: Change<impl Resource>) -> bool {
        match change {
            Change::Put(object) => return self.0.insert(Key::of(object.meta())),
            Change::Delete(object) => {
                self.0.remove(&Key::of(object.meta()));
            }
            Change::Listing => self.0.clear(),
            Change::Listed(_) => {}
        }
        false
    }
}
