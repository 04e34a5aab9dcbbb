//! Upgraded connections, such as WebSockets. A changed guard judges their request again.

use std::sync::Arc;

use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;

use super::exchange::{self, Exchange};
use super::forward::Routed;
use super::listen::Connection;
use super::tunnel::{self, End};
use crate::filters::{self, Grant, edit, external_auth};
use crate::message::Refusal;
use crate::request::Request;
use crate::table::traffic::Guards;
use crate::table::{Filter, Policy};
use crate::upstream::balance;
use crate::upstream::http1::Upgraded;

/// A request for an upgrade as it was before routing, and its route.
pub(super) struct Upgrade {
    pub(super) request: Request,
    pub(super) routed: Routed,
}

pub(super) async fn serve(
    connection: Arc<Connection>,
    mut exchange: Box<Exchange>,
    backend: Option<Upgraded>,
) -> Option<()> {
    let (mut upgrade, mut changes) = (exchange.upgrade.take()?, connection.changes()?);
    let client: End = match connection.passage() {
        Some(passage) => passage.upgraded().await?,
        None => {
            let client = exchange.request.head.extensions.remove::<OnUpgrade>()?.await.ok()?;
            (Box::new(TokioIo::new(client)), Vec::new())
        }
    };
    let (backend, early) = backend?.take()?;
    let ends = [client, (backend, early.into())];
    upgrade.request.dialler = exchange.request.dialler.clone();
    upgrade.request.claims = exchange.request.claims.clone();
    let totals = connection.shared.tunnels.of(&upgrade.routed.route.source);
    let mut reason = None;
    let revoked = async {
        while reason.is_none() && tunnel::next_table(&connection, &mut changes).await {
            reason = Box::pin(upgrade.check(&connection)).await.err().map(|it| it.reason);
        }
    };
    if tunnel::relay(&totals, ends, &mut exchange.sent_bytes, revoked).await {
        let reason = reason.as_deref().unwrap_or("the port is gone");
        exchange.reason = Some(format!("tunnel closed: {reason}"));
    }
    Some(())
}

impl Upgrade {
    async fn check(&mut self, connection: &Connection) -> Result<(), Refusal> {
        let (request, grant) = (&mut self.request.clone(), &mut Grant::default());
        let Some(config) = connection.config() else { return Ok(()) };
        let routed = exchange::route(connection, &config, request)?;
        if connection.passage().is_none() {
            connection.shared.edge.read().add_headers(request, connection);
        }
        request.check_answer()?;
        filters::snippet::input(request);
        let (old, new) = (&self.routed.route, &routed.route);
        let stands = tunnel::succeeds((&old.source, &old.backends), (&new.source, &new.backends));
        if !stands && connection.passage().is_none() {
            return Err(Refusal::unavailable("the route has lost its backend"));
        }
        let before = [&self.routed.gateway_policies[..], &old.policies[..]].concat();
        let policies = [&routed.gateway_policies[..], &new.policies[..]].concat();
        for policy in &policies {
            if !before.iter().any(|passed| Arc::ptr_eq(passed, policy)) {
                // The request has already counted against the limits.
                let (rate_limits, max_concurrent_per_client) = Default::default();
                let policy =
                    Policy { rate_limits, max_concurrent_per_client, ..(**policy).clone() };
                policy.check_client(request.client)?;
                filters::admit(&connection.shared.filters, &policy, request, grant).await?;
            }
        }
        filters::authorization::check(Guards(&routed.gateway_policies), request)?;
        if !Arc::ptr_eq(old, new) {
            let backend = balance::backend(new, &request.head);
            let backend_filters = backend.map_or(&[][..], |backend| &backend.filters);
            for filter in new.filters.iter().chain(backend_filters) {
                match filter {
                    Filter::ExternalAuth(auth) => {
                        external_auth::check(auth, request, grant).await?
                    }
                    _ => edit::request(filter, &new.matches[routed.position], request)?,
                }
            }
        }
        self.routed = routed;
        Ok(())
    }
}
