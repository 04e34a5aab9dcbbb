//! Tests the backend address check, which restricts the addresses that a route's backend may reach.

use skiff_gateway::server::Options;
use skiff_gateway::table::*;

use crate::harness::*;

#[tokio::test]
async fn a_pooled_connection_does_not_bypass_the_backend_address_check() {
    let url = format!("http://{}", echo_backend().await);
    let gateway =
        Gateway::with_options(Options { workers: 1, ..test_options() }, http_protocol([]));
    for (rights, status) in [("granted", 200), ("none", 502), ("granted", 200)] {
        let (named, _) = Upstream::from_url(&url).unwrap();
        let check = move |_| if rights == "granted" { Ok(()) } else { Err("no grant".to_owned()) };
        named.endpoints.restrict(Fence::new(rights, check));
        gateway.replace_table(http_protocol([Route {
            backends: vec![backend(named)],
            ..route("/", &[])
        }]));
        assert_eq!(gateway.send_request("GET /").await.status, status, "{rights}");
    }
}
