//! Implements the verbs of the API, such as `create`, `get` and `watch`.
//!
//! Each verb is implemented once, and works for objects of every kind.

pub(crate) mod apply;
pub(crate) mod create;
pub(crate) mod create_commit;
pub(crate) mod delete;
pub(crate) mod patch;
pub(crate) mod read;
pub(crate) mod update;
pub(crate) mod watch;
