//! The commands that kubectl calls basic. They create, read, change and delete objects.

pub(crate) mod create;
pub(crate) mod delete;
pub(crate) mod edit;
pub(crate) mod explain;
pub(crate) mod expose;
pub(crate) mod get;
pub(crate) mod run;
pub(crate) mod set;
