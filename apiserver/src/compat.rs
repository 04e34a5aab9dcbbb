//! Names that released versions exported. Skiff's own code does not use them.
//!
//! Each module is exported again by the module of its name.

pub(crate) mod authn {
    pub use crate::user::{ANONYMOUS, AUTHENTICATED, UNAUTHENTICATED};
}

pub(crate) mod authz {
    pub use crate::user::MASTERS;
}

pub(crate) mod bootstrap_token {
    pub use crate::user::BOOTSTRAPPERS as GROUP;
}

pub(crate) mod join {
    pub use crate::user::JOINING_MASTERS as MASTERS_GROUP;
}

pub(crate) mod node {
    pub use crate::user::NODES as GROUP;
}
