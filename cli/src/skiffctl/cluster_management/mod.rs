//! The commands that kubectl lists under cluster management. They manage nodes and certificates,
//! and show resource usage.

pub(crate) mod certificate;
pub(crate) mod cluster_info;
pub(crate) mod cordon;
pub(crate) mod drain;
pub(crate) mod taint;
pub(crate) mod top;
