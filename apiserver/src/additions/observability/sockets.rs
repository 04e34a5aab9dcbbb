//! Serves `/skiff/socket?namespace=&name=&protocol=&address=IP:PORT` for `why connect`: tells
//! whether a pod listens on one address. Like a trace, it needs `list` on pods.

use std::net::SocketAddr;

use axum::body::Body;
use http::Response;
use skiff_api::meta;
use skiff_api::untyped::text;
use skiff_observability::facts::{Listening, Wanted};
use skiff_observability::kind::Kind;

use super::Call;
use super::ask::Asker;
use crate::error::ApiError;
use crate::request::response::json;

pub(super) async fn serve(call: Call<'_>) -> Result<Response<Body>, ApiError> {
    let [namespace, name, protocol] =
        ["namespace", "name", "protocol"].map(|it| call.parameter(it));
    call.require(Kind::Pod, &namespace, false).await?;
    let (Ok(address), "TCP" | "UDP") =
        (call.parameter("address").parse::<SocketAddr>(), &*protocol)
    else {
        return Err(ApiError::bad_request("name an address IP:PORT, and the protocol TCP or UDP"));
    };
    let _place = call.place(false, 1).await?;
    let asker = Asker::of_call(call);
    let pod = asker.object(Kind::Pod, &namespace, &name);
    let pod = pod.ok_or_else(|| ApiError::not_found("", "pods", &name))?;
    let node = text(&pod["spec"]["nodeName"]);
    let uid = meta::uid(&pod);
    let facts = asker.facts(&Wanted::from([(node.into(), [(uid.into(), 0)].into())])).await;
    json(&Listening::new(facts.sockets_of(node, uid), &protocol, address))
}
