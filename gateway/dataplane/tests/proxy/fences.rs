//! Fences around backends.

use skiff_gateway::server::Options;
use skiff_gateway::table::*;

use crate::harness::*;

#[tokio::test]
async fn a_fence_holds_beside_a_pooled_connection() {
    let url = format!("http://{}", echo().await);
    let gateway = Gateway::with(Options { workers: 1, ..options() }, http([]));
    for (rights, status) in [("granted", 200), ("none", 502), ("granted", 200)] {
        let (named, _) = Upstream::from_url(&url).unwrap();
        let check = move |_| if rights == "granted" { Ok(()) } else { Err("no grant".to_owned()) };
        named.endpoints.restrict(Fence::new(rights, check));
        gateway.swap(http([Route { backends: vec![backend(named)], ..route("/", &[]) }]));
        assert_eq!(gateway.ask("GET /").await.status, status, "{rights}");
    }
}
