//! The subcommands of `skiff`. Each subcommand is in the file or directory that has its name.

pub(crate) mod agent;
pub(crate) mod backup;
pub(crate) mod check;
pub(crate) mod down;
pub(crate) mod gateway;
pub(crate) mod install;
pub(crate) mod key;
pub(crate) mod kubeconfig;
pub(crate) mod lab;
pub(crate) mod learn;
pub(crate) mod member;
pub(crate) mod mesh;
pub(crate) mod newest_backup;
pub(crate) mod repair;
pub(crate) mod restore;
pub(crate) mod restore_volume;
pub(crate) mod server;
pub(crate) mod status;
pub(crate) mod token;
pub(crate) mod up;
pub(crate) mod user;
mod volume_copies;
