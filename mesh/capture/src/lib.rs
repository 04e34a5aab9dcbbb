//! Redirects the TCP connections of member pods to the mesh's process.
