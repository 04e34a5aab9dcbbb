//! Tests the service mesh on two dual-stack nodes, each of which has its own Docker daemon.
//!
//! The tests share one lab. Most clients and servers are sockets that a test opens in the pods'
//! network namespaces. An nftables rule counts the unencrypted packets between mesh members.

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
