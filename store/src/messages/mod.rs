//! Defines the messages that a member of the store receives. The module `request` has the requests
//! to the store's writer thread, and the module `peer` has the messages from other members.

pub(crate) mod peer;
pub(crate) mod request;
