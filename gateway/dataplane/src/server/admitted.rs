//! Requests that are still open, such as WebSockets. A changed guard judges them again.

use http::StatusCode;

use super::exchange;
use super::forward::Routed;
use super::listen::Connection;
use super::tunnel;
use crate::filters::{self, Grant, Policies};
use crate::message::Refusal;
use crate::request::Request;
use crate::table::traffic::Guards;
use crate::upstream::balance;

/// A request as it was before routing, and its route.
pub(crate) struct Admitted {
    pub(super) request: Request,
    pub(super) routed: Routed,
    /// The name of its backend, if the route has several.
    pub(super) upstream: Option<String>,
    /// A hop's server has accepted its upgrade.
    pub(super) is_tunnel: bool,
}

impl Admitted {
    /// Fails if the newest table would refuse the request.
    pub(super) async fn check(&mut self, connection: &Connection) -> Result<(), Refusal> {
        let request = &mut self.request.clone();
        let grant = &mut Grant::default();
        let Some(config) = connection.config() else { return Ok(()) };
        let routed = exchange::route(connection, &config, request)?;
        if connection.hop_session().is_none() {
            connection.shared.edge.read().add_headers(request, connection);
        }
        let guards = Guards(&routed.gateway_policies);
        if self.is_tunnel && request.offers_http() && guards.judges_requests() {
            return Err(Refusal::new(StatusCode::FORBIDDEN, "a new guard judges each request"));
        }
        request.check_answer()?;
        let old = &self.routed.route;
        let new = &routed.route;
        let stands = tunnel::succeeds((&old.source, &old.backends), (&new.source, &new.backends));
        if !stands && connection.hop_session().is_none() {
            return Err(Refusal::unavailable("the route has lost its backend"));
        }
        let name = self.upstream.as_ref();
        let own =
            new.backends.iter().find(|it| it.upstream.iter().any(|to| Some(&to.name) == name));
        let backend = own.or_else(|| balance::backend(new, &request.head));
        let backend_filters = backend.map_or(&[][..], |backend| &backend.filters);
        let steps = ([&new.filters[..], backend_filters], &new.matches[routed.position]);
        let policies = Policies::new(&routed.gateway_policies, &new.policies);
        filters::judge(&connection.shared.filters, policies, steps, 0, request, grant).await?;
        (self.routed, self.request.proofs) = (routed, request.proofs.next());
        Ok(())
    }
}
