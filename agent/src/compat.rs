//! Names that released versions exported. Skiff's own code does not use them.

pub use skiff_pod_network as network;
