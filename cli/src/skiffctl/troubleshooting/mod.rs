//! The commands that kubectl calls "troubleshooting and debugging commands", such as `logs`, `exec`
//! and `describe`.

pub(crate) mod attach;
pub(crate) mod auth;
pub(crate) mod cp;
pub(crate) mod debug;
pub(crate) mod describe;
pub(crate) mod events;
pub(crate) mod exec;
pub(crate) mod logs;
pub(crate) mod port_forward;
pub(crate) mod proxy;
