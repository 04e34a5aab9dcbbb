//! Checks requests that are still open, such as WebSockets, again when the access rules change.

use http::StatusCode;

use super::exchange;
use super::forward::MatchedRoute;
use super::listen::Connection;
use super::tunnel;
use crate::filters::{self, GrantedResources, Policies};
use crate::message::RequestRefusal;
use crate::request::Request;
use crate::table::policy::Guards;
use crate::upstream::balance;

/// A request that has passed its access rules and is still running, such as a WebSocket. It
/// contains the request as it was before routing, and the chosen route. With these, the request can
/// be checked again when the access rules change.
pub(crate) struct AdmittedRequest {
    pub(super) request: Request,
    pub(super) routed: MatchedRoute,
    /// The name of the chosen backend, or `None` if the route does not have several backends.
    pub(super) upstream: Option<String>,
    /// Whether the server behind the mesh proxy has accepted the request's protocol upgrade.
    pub(super) is_tunnel: bool,
}

impl AdmittedRequest {
    /// Routes and checks the request again with the newest routing table. Returns an error if that
    /// table would reject the request.
    pub(super) async fn recheck_access_with_current_routes(
        &mut self,
        connection: &Connection,
    ) -> Result<(), RequestRefusal> {
        let request = &mut self.request.clone();
        let grant = &mut GrantedResources::default();
        let Some(config) = connection.config() else { return Ok(()) };
        let routed = exchange::route_request(connection, &config, request)?;
        if connection.mesh_proxy_session().is_none() {
            connection.shared.edge.read().add_forwarding_headers(request, connection);
        }
        let guards = Guards(&routed.gateway_policies);
        if self.is_tunnel && request.offers_upgrade_to_http() && guards.judges_requests() {
            return Err(RequestRefusal::new(
                StatusCode::FORBIDDEN,
                "closing the upgraded connection, because a new access rule must check each \
                 request, and the proxy cannot see the requests inside it",
            ));
        }
        request.stop_if_nginx_snippet_responded()?;
        let old_route = &self.routed.route;
        let new_route = &routed.route;
        let is_still_valid = tunnel::connection_survives_route_change(
            (&old_route.source, &old_route.backends),
            (&new_route.source, &new_route.backends),
        );
        if !is_still_valid && connection.mesh_proxy_session().is_none() {
            return Err(RequestRefusal::unavailable(
                "the route changed, and can no longer use the backend of this open request",
            ));
        }
        let upstream_name = self.upstream.as_ref();
        let same_backend = new_route.backends.iter().find(|backend| {
            backend.upstream.iter().any(|upstream| Some(&upstream.name) == upstream_name)
        });
        let backend = same_backend.or_else(|| balance::select_backend(new_route, &request.head));
        let backend_filters = backend.map_or(&[][..], |backend| &backend.filters);
        let steps =
            ([&new_route.filters[..], backend_filters], &new_route.matches[routed.position]);
        let policies = Policies::new(&routed.gateway_policies, &new_route.policies);
        filters::apply_policies_and_filters(
            &connection.shared.filters,
            policies,
            steps,
            0,
            request,
            grant,
        )
        .await?;
        self.routed = routed;
        self.request.auth_results = request.auth_results.carry_over_for_reauthentication();
        Ok(())
    }
}
