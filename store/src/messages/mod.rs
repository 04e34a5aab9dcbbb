//! Defines the inputs of a member. The module `request` has the requests in the driver's queue, and
//! the module `peer` has the messages from other members.

pub(crate) mod peer;
pub(crate) mod request;
