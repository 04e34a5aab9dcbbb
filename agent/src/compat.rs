//! Names that released versions exported. Skiff's own code does not use them.

pub use skiff_pod_network as network;

pub use crate::pod::restart_policy as restart;
