//! The commands that kubectl calls advanced. They apply and compare manifests, patch and replace
//! objects, and wait for objects.

pub(crate) mod apply;
pub(crate) mod diff;
pub(crate) mod kustomize;
pub(crate) mod patch;
pub(crate) mod replace;
pub(crate) mod wait;
