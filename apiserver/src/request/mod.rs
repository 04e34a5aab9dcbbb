//! Types and helpers for the parts of an API request and its response: the verb and resource, the
//! options, the user, and the encodings.

pub(crate) mod compress;
pub(crate) mod forms;
pub(crate) mod id;
pub(crate) mod in_process;
pub(crate) mod indent;
pub(crate) mod info;
pub(crate) mod key_order;
pub(crate) mod negotiate;
pub(crate) mod options;
pub(crate) mod pod_identity;
pub(crate) mod protobuf;
pub(crate) mod response;
pub mod user;
