//! The API group `flowcontrol.apiserver.k8s.io`, which contains the kinds of Kubernetes' API
//! Priority and Fairness feature.

mod flow_schema;
mod priority_level_configuration;

use crate::catalogue::Resource;
use crate::field::{Errors, STATUS};
use crate::validation::lists::{reject_duplicate_keys, validate_each};
use crate::validation::{MetaRules, names};

const META: MetaRules = MetaRules::cluster(names::subdomain_name);

/// The name of the only PriorityLevelConfiguration and the only FlowSchema that are exempt from
/// limits.
const EXEMPT: &str = "exempt";

/// The base for the catalogue entries of this API group. It contains the fields that they share.
const FLOWCONTROL: Resource = Resource { group: "flowcontrol.apiserver.k8s.io", ..Resource::BASE };

pub(crate) const ENTRIES: &[Resource] = &[flow_schema::ENTRY, priority_level_configuration::ENTRY];

/// Checks that each condition in a status has a non-empty type, and that no type appears twice.
fn validate_condition_types<'a>(errors: &mut Errors, types: impl Iterator<Item = &'a str>) {
    let types = Vec::from_iter(types);
    let path = STATUS.child("conditions");
    reject_duplicate_keys(errors, &types, &path, Some("type"));
    validate_each(errors, &types, &path, |errors, name, path| {
        errors.check_not_empty(name, &path.child("type"))
    });
}
