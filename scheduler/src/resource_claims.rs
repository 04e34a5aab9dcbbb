//! ResourceClaims and their templates: a pod waits until those that it names exist.
//!
//! Left out: allocating devices.

use std::collections::HashSet;

use kube::Resource;
use skiff_client::{Change, Key};

use crate::pod_info::PodInfo;
use crate::volumes::ClaimError;

#[derive(Debug, Clone, Default)]
pub(crate) struct ResourceClaims {
    pub(crate) claims: ExistingNames,
    pub(crate) templates: ExistingNames,
}

impl ResourceClaims {
    /// Names the first claim or template of the pod that does not exist.
    pub(crate) fn check_all_exist(&self, pod: &PodInfo) -> Result<(), ClaimError> {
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

/// The existing objects of one kind. Only pods with claims wait for their list.
#[derive(Debug, Clone, Default)]
pub(crate) struct ExistingNames(HashSet<Key>);

impl ExistingNames {
    /// Returns whether a name is new.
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
