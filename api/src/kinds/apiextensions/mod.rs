//! The API group `apiextensions.k8s.io`, which contains the kind CustomResourceDefinition (CRD).

mod conversion;
mod definition;
mod validate;

#[cfg(test)]
mod tests;

use crate::catalogue::Resource;

pub(crate) const ENTRIES: &[Resource] = &[definition::ENTRY];
