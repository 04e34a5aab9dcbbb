//! Normalizes and routes a request in the mesh proxy.
//!
//! The request is normally forwarded exactly as the client sent it. But the proxy and the
//! application could interpret an unusual path or header differently, which could bypass a route or
//! an access rule. Such a request is normalized first.

use http::Method;
use http::header::{AUTHORIZATION, CONNECTION, HOST, UPGRADE};

use super::Request;
use crate::message::{self, RequestRefusal, headers, path};
use crate::table::policy::Guards;
use crate::table::{Destination, Found};

impl Request {
    /// Normalizes the request's head only as far as the destination's routes and access rules
    /// require. The mesh proxy calls this instead of [`Self::normalize_head`].
    pub(crate) fn normalize_headers_in_mesh_proxy(
        &mut self,
        destination: &Destination,
    ) -> Result<(), RequestRefusal> {
        let checks_each_request = Guards(&destination.policies).judges_requests();
        if self.head.method == Method::CONNECT
            || (checks_each_request && self.has_ambiguous_headers())
            || (destination.must_parse_requests() && self.offers_upgrade_to_http())
        {
            return self.normalize_head();
        }
        if (self.head.headers.contains_key(HOST) || self.head.uri.authority().is_some())
            && let Err(cause) = self.normalize_host()
            && checks_each_request
        {
            return Err(RequestRefusal::bad_request(cause));
        }
        self.strip_authority()
    }

    /// Finds the request's route among the routes of `destination`. The mesh proxy calls this
    /// instead of [`Self::find_route_and_run_nginx_snippets`].
    pub(crate) fn route_to_destination<'a>(
        &mut self,
        destination: &'a Destination,
    ) -> Result<Found<'a>, RequestRefusal> {
        let guards = Guards(&destination.policies);
        let normalized = self.normalize_path();
        // Servers disagree about the meaning of a path with `..` or a leading `//`. Authorization
        // rules test all possible meanings, but an external authentication service sees only the
        // normalized path. So forward the normalized path to the application too.
        if guards.asks_for_credentials() {
            normalized?;
            if path::has_dot_dot_segment(self.sent_target.path())
                || self.sent_target.path().starts_with("//")
            {
                self.head.uri = self.target.clone();
                self.sent_target = self.target.clone();
            }
        }
        match &destination.routes {
            Some(routes) => self.find_in_routes(routes),
            None => {
                let matched = destination.route.matches.first().ok_or_else(|| {
                    RequestRefusal::unavailable(
                        "the destination accepts no requests, because its default route matches \
                         nothing",
                    )
                })?;
                Ok(Found { route: &destination.route, matched, position: 0, pattern: None })
            }
        }
    }

    pub(crate) fn offers_upgrade_to_http(&self) -> bool {
        message::comma_separated_items(&self.head.headers, UPGRADE)
            .any(headers::protocol_carries_http)
    }

    /// Returns whether the application could see different headers than the access rules see.
    fn has_ambiguous_headers(&self) -> bool {
        let is_header_name = |option: &str| {
            !["close", "keep-alive", "te"]
                .iter()
                .any(|keyword| option.eq_ignore_ascii_case(keyword))
        };
        message::comma_separated_items(&self.head.headers, CONNECTION).any(is_header_name)
            || self.head.headers.contains_key(UPGRADE)
            || self.head.headers.get_all(AUTHORIZATION).iter().nth(1).is_some()
    }
}
