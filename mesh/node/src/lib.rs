//! The mesh's process on a node: serves the connections of its member pods.
