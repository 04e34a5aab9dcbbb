//! The service mesh on two dual-stack nodes, each with a Docker of its own.
//!
//! The tests share one lab. Most clients and servers are sockets that a test opens in the pods'
//! network namespaces, and nftables counts the plain packets between members.

mod faults;
mod forgery;
mod gateway;
mod guards;
mod istio;
mod load;
mod seen;
mod switching;
mod transparency;
mod world;
