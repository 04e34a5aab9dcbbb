//! resource.k8s.io: devices and claims to them.

mod device_class;
mod resource_claim;
mod resource_claim_template;
mod resource_slice;

use std::collections::HashSet;

use k8s_openapi::api::resource::v1 as k;
use k8s_openapi::api::resource::v1::DeviceSelector;
use skiff_cel::Type;

use crate::catalogue::{Resource, Typed};
use crate::expressions;
use crate::field::{Errors, Path};
use crate::validation::{MetaRules, names};

const CLUSTER_META: MetaRules = MetaRules::cluster(names::subdomain_name);

/// Fields that all entries of the group share.
const RESOURCE: Resource = Resource {
    group: "resource.k8s.io",
    version: "v1",
    behaviour: &Typed::<k::DeviceClass>::PLAIN,
    returns_deleted: true,
    ..Resource::BASE
};

pub(crate) const ENTRIES: &[Resource] = &[
    device_class::ENTRY,
    resource_claim::ENTRY,
    resource_claim_template::ENTRY,
    resource_slice::ENTRY,
];

fn device_name<'a>(
    errors: &mut Errors,
    name: &'a str,
    seen: &mut HashSet<&'a str>,
    path: &Path<'_>,
) {
    if name.is_empty() {
        return errors.required(path, "");
    }
    errors.invalid_each(path, name, names::dns1123_label(name));
    if !seen.insert(name) {
        errors.duplicate(path, name);
    }
}

fn selectors(errors: &mut Errors, selectors: &[DeviceSelector], path: &Path<'_>) {
    let path = path.child("selectors");
    if selectors.len() > 32 {
        errors.too_many(&path, selectors.len(), 32);
    }
    for (index, selector) in selectors.iter().enumerate() {
        let path = path.index(index);
        match &selector.cel {
            None => errors.required(&path.child("cel"), ""),
            Some(cel) if cel.expression.trim().is_empty() => {
                errors.required(&path.child("cel.expression"), "");
            }
            Some(cel) => {
                let (env, source) = (expressions::device_env(), cel.expression.as_str());
                if let Err(err) = expressions::compile(&env, source, &[Type::Bool]) {
                    errors.invalid(&path.child("cel.expression"), source, err);
                }
            }
        }
    }
}
