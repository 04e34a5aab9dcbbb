//! flowcontrol.apiserver.k8s.io: priorities and fairness of API requests.

mod flow_schema;
mod priority_level_configuration;

use crate::catalogue::Resource;
use crate::field::{Errors, STATUS};
use crate::validation::lists::{reject_duplicate_keys, validate_each};
use crate::validation::{MetaRules, names};

const META: MetaRules = MetaRules::cluster(names::subdomain_name);

/// Name of the only priority level, and of the only flow schema, without limits.
const EXEMPT: &str = "exempt";

/// Fields that all entries of the group share.
const FLOWCONTROL: Resource = Resource { group: "flowcontrol.apiserver.k8s.io", ..Resource::BASE };

pub(crate) const ENTRIES: &[Resource] = &[flow_schema::ENTRY, priority_level_configuration::ENTRY];

/// Checks the types of the conditions in a status.
fn validate_condition_types<'a>(errors: &mut Errors, types: impl Iterator<Item = &'a str>) {
    let types = Vec::from_iter(types);
    let path = STATUS.child("conditions");
    reject_duplicate_keys(errors, &types, &path, Some("type"));
    validate_each(errors, &types, &path, |errors, name, path| {
        errors.non_empty(name, &path.child("type"))
    });
}
