//! Keeps the public names that released versions of this crate exported. Skiff's own code does not
//! use these names.
//!
//! Each module here is re-exported by the module with the same name. For example, `crate::authn`
//! re-exports the contents of `compat::authn`.

pub(crate) mod authn {
    pub use crate::request::user::{ANONYMOUS, AUTHENTICATED, UNAUTHENTICATED};
}

pub(crate) mod authz {
    pub use crate::request::user::MASTERS;
}

pub(crate) mod bootstrap_token {
    pub use crate::request::user::BOOTSTRAPPERS as GROUP;
}

pub(crate) mod join {
    pub use crate::request::user::JOINING_MASTERS as MASTERS_GROUP;
}

pub(crate) mod node {
    pub use crate::request::user::NODES as GROUP;
}
