//! A request in a hop. It stays as it was sent, unless that form could pass a route or a guard.

use http::Method;
use http::header::{AUTHORIZATION, CONNECTION, HOST, UPGRADE};

use super::Request;
use crate::message::{self, Refusal, headers, path};
use crate::table::traffic::Guards;
use crate::table::{Destination, Found};

impl Request {
    /// The counterpart of [`Self::normalize_head`].
    pub(crate) fn normalize_for(&mut self, to: &Destination) -> Result<(), Refusal> {
        let is_judged = Guards(&to.policies).judges_requests();
        if self.head.method == Method::CONNECT
            || (is_judged && self.is_ambiguous())
            || (to.reads_requests() && self.offers_http())
        {
            return self.normalize_head();
        }
        if (self.head.headers.contains_key(HOST) || self.head.uri.authority().is_some())
            && let Err(cause) = self.normalize_host()
            && is_judged
        {
            return Err(Refusal::bad_request(cause));
        }
        self.strip_authority()
    }

    /// The counterpart of [`Self::route`].
    pub(crate) fn route_to<'a>(&mut self, to: &'a Destination) -> Result<Found<'a>, Refusal> {
        let guards = Guards(&to.policies);
        let normalized = self.normalize_path();
        // Authorization tries every reading of a path, but an external service sees only one.
        if guards.asks_for_credentials() {
            normalized?;
            if path::climbs(self.sent.path()) || self.sent.path().starts_with("//") {
                (self.head.uri, self.sent) = (self.target.clone(), self.target.clone());
            }
        }
        match &to.routes {
            Some(routes) => self.find_among(routes),
            None => {
                let matched = to
                    .route
                    .matches
                    .first()
                    .ok_or_else(|| Refusal::unavailable("the destination is closed"))?;
                Ok(Found { route: &to.route, matched, position: 0, pattern: None })
            }
        }
    }

    pub(crate) fn offers_http(&self) -> bool {
        message::items(&self.head.headers, UPGRADE).any(headers::carries_http)
    }

    /// Tests whether the application could see other headers than a guard does.
    fn is_ambiguous(&self) -> bool {
        let names_header = |option: &str| {
            !["close", "keep-alive", "te"].iter().any(|it| option.eq_ignore_ascii_case(it))
        };
        message::items(&self.head.headers, CONNECTION).any(names_header)
            || self.head.headers.contains_key(UPGRADE)
            || self.head.headers.get_all(AUTHORIZATION).iter().nth(1).is_some()
    }
}
