//! Groups the verbs that `kubectl --help` lists as settings commands: `label`, `annotate` and
//! `completion`.

pub(crate) mod annotate;
pub(crate) mod completion;
pub(crate) mod label;
