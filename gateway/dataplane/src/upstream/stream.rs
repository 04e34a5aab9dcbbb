//! Opens connections to backends for TCP traffic that is not handled as HTTP. Applies load
//! balancing, the ejection of failing endpoints, and the limit of the connection pool.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use super::OpenedStream;
use super::balance::{BalancingAlgorithm, ChosenEndpoint, EndpointPicker, TrafficKind};
use super::connect::{self, ConnectionPurpose};
use crate::table::{Dialler, Policy, Template, Upstream};

/// The maximum number of attempts to open one connection.
const TRIES: usize = 3;

/// Opens a TCP connection to one of the endpoints of the backend `upstream`. If several policies
/// contain the same setting, the first policy wins.
///
/// Stores the last endpoint that was tried in `endpoint`. The connection counts toward the
/// backend's load until the caller drops that `ChosenEndpoint`.
pub(crate) async fn connect_to_upstream(
    upstream: &Upstream,
    policies: &[Arc<Policy>],
    client: IpAddr,
    dialler: &Dialler,
    endpoint: &mut Option<ChosenEndpoint>,
) -> io::Result<OpenedStream> {
    let Upstream { name, endpoints, .. } = upstream;
    let per_upstream = policies.iter().flat_map(|policy| &policy.upstream_policies);
    let upstream_policies = per_upstream
        .filter(|(upstream_name, _)| upstream_name == name)
        .flat_map(|(_, policies)| policies);
    let settings = Vec::from_iter(upstream_policies.chain(policies).map(|policy| &policy.delivery));
    let load = settings
        .iter()
        .find_map(|delivery| Some(endpoints.loads.for_client(dialler, delivery.pool.as_ref()?)));
    let full = || io::Error::other(format!("too many connections to {name}"));
    let ticket = load.map(|load| load.admit_stream().map(Box::new).ok_or_else(full)).transpose()?;
    let balance = settings.iter().find_map(|delivery| delivery.balance.as_ref());
    let choice = EndpointPicker {
        session: None,
        // Hash the client's address, because a TCP connection has no headers or cookies that could
        // serve as a key.
        algorithm: BalancingAlgorithm::from_setting(balance, &|_: &Template| client.to_string()),
        ejection: settings.iter().find_map(|delivery| delivery.ejection.as_ref()),
    };
    let limit = settings.iter().find_map(|delivery| delivery.connect_timeout);
    // If no policy sets a connect timeout, an endpoint may be tried again after a timeout. The
    // server may only be busy, with a full listen backlog. It may accept the connection later.
    let is_slow = |error: &io::Error| limit.is_none() && error.kind() == io::ErrorKind::TimedOut;
    let mut failed = Vec::new();
    let mut error = None;
    while failed.len() < TRIES
        && let Some(chosen) = choice.pick_endpoint(endpoints, dialler, &failed)
        && (error.as_ref().is_some_and(is_slow) || !failed.contains(&chosen.address))
    {
        let chosen = endpoint.insert(chosen);
        let opened = connect::connect_to_endpoint(
            upstream,
            &chosen.address,
            dialler,
            ConnectionPurpose::Stream,
            limit,
        )
        .await;
        if let Some(ejection) = choice.ejection {
            chosen.record_success_or_failure(
                ejection,
                dialler,
                TrafficKind::Stream,
                opened.is_err(),
            );
        }
        if opened.is_ok() {
            chosen.keep_connection_pool_permit(ticket);
            return opened;
        }
        error = opened.err();
        failed.push(chosen.address.clone());
    }
    Err(error.unwrap_or_else(|| io::Error::other(format!("{name} has no ready endpoint"))))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::table::policy::translate;
    use crate::table::{Address, Endpoint, Endpoints};

    #[tokio::test]
    async fn a_stream_holds_its_place_in_the_pool() {
        let server = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = server.local_addr().unwrap();
        let list = vec![Endpoint { address: Address::Ip(address), pod: String::new() }];
        let upstream = Upstream { endpoints: Endpoints::new(list), ..Upstream::default() };
        let spec = json!({"connectionPool": {"maxConnections": 1}});
        let policies =
            [Policy::for_upstream("", vec![translate("a", "p", &spec, &|_, _| None).into()])];
        let opens = async |endpoint: &mut Option<ChosenEndpoint>| {
            connect_to_upstream(&upstream, &policies, address.ip(), Dialler::PROCESS, endpoint)
                .await
                .is_ok()
        };
        let mut first = None;
        assert!(opens(&mut first).await && !opens(&mut None).await);
        drop(first);
        assert!(opens(&mut None).await);
    }
}
