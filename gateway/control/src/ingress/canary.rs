//! Canary annotations: a second Ingress takes a part of a path's requests.

use http::HeaderName;
use skiff_gateway::table::{Backend, Condition, Pattern, Route, ValueMatch, invalid};

use super::annotations::Annotations;
use crate::problem::Effect;
use crate::settings::{Dialect, flag, means_no};

/// Indexes of the backends in the joined route.
const MAIN: usize = 0;
const CANARY: usize = 1;

pub(super) struct Canary {
    weight: u32,
    total: u32,
    /// The header goes before the cookie, and both before the weight.
    overrides: Vec<(Condition, usize)>,
}

impl Canary {
    pub(super) fn read(annotations: &mut Annotations<'_>) -> Option<Self> {
        // A canary has no guards of its own, so with an invalid value it must not serve by itself.
        let value = annotations.text("canary")?;
        if means_no(value) {
            return None;
        }
        if flag(value).is_none() {
            let error = invalid!(
                "annotation canary: {value:?} is neither true nor false; it counts as true"
            );
            annotations.warn(Effect::Ignored, error);
        }
        let switches = || {
            [("always", CANARY), ("never", MAIN)]
                .map(|(word, to)| (ValueMatch::Exact(word.to_owned()), to))
        };
        let mut overrides = Vec::new();
        if let Some(header) = annotations.parsed::<HeaderName>("canary-by-header") {
            let value = annotations.parsed("canary-by-header-value").map(ValueMatch::Exact);
            let pattern = |text| Ok(ValueMatch::Regex(Pattern::anywhere(text)?));
            let value = value.or_else(|| annotations.with("canary-by-header-pattern", pattern));
            let values = value.map_or_else(|| switches().to_vec(), |value| vec![(value, CANARY)]);
            overrides.extend(
                values
                    .into_iter()
                    .map(|(value, to)| (Condition::Header(header.clone(), value), to)),
            );
        }
        if let Some(cookie) = annotations.parsed::<String>("canary-by-cookie") {
            overrides.extend(
                switches().map(|(value, to)| (Condition::Cookie(cookie.clone(), value), to)),
            );
        }
        let least = if annotations.dialect == Dialect::Nginx { 100 } else { 1 };
        let total = annotations.parsed::<u32>("canary-weight-total").unwrap_or(100).max(least);
        let weight = annotations.parsed("canary-weight").unwrap_or(0).min(total);
        Some(Self { weight, total, overrides })
    }

    /// Adds the backend of `own` to a route with one backend.
    pub(super) fn add_to(&self, main: &mut Route, own: &Route) {
        let ([first], [second]) = (&mut main.backends[..], &own.backends[..]) else { return };
        let mut second = Backend { weight: self.weight, ..second.clone() };
        first.weight = self.total - self.weight;
        if let (Ok(first), Ok(second)) = (&first.upstream, &mut second.upstream) {
            second.http2 |= first.http2;
            second.tls.clone_from(&first.tls);
        }
        main.backends.push(second);
        main.falls_back = true;
        main.overrides.clone_from(&self.overrides);
    }
}
