//! Translates the canary annotations. A canary is a second Ingress that receives some of the
//! requests for a path of the main Ingress.

use http::HeaderName;
use skiff_gateway_dataplane::table::{Backend, Condition, Pattern, Route, ValueMatch, invalid};

use super::annotations::Annotations;
use crate::problem::Effect;
use crate::settings::{IngressDefaults, means_no, parse_flag};

/// The index of the main Ingress's backend in the combined route. The canary's backend follows it.
const MAIN_BACKEND: usize = 0;
const CANARY_BACKEND: usize = 1;

pub(super) struct Canary {
    weight: u32,
    total_weight: u32,
    /// Conditions that send a request to a backend regardless of the weights, each with the
    /// backend's index. Header conditions take precedence over cookie conditions.
    overrides: Vec<(Condition, usize)>,
}

impl Canary {
    /// Reads the canary annotations. Returns `None` if the Ingress is not a canary.
    pub(super) fn from_annotations(annotations: &mut Annotations<'_>) -> Option<Self> {
        // The annotation `canary` marks an Ingress that only takes a share of another Ingress's
        // requests. If its value is invalid, treat it as true. Such an Ingress has no access
        // restrictions of its own, so serving it as a normal Ingress would expose its backend.
        let value = annotations.text("canary")?;
        if means_no(value) {
            return None;
        }
        if parse_flag(value).is_none() {
            let error = invalid!(
                "annotation canary: {value:?} is neither true nor false; the Ingress is treated \
                 as a canary"
            );
            annotations.warn_invalid(Effect::Ignored, error);
        }
        let always_and_never = || {
            [("always", CANARY_BACKEND), ("never", MAIN_BACKEND)]
                .map(|(word, backend)| (ValueMatch::Exact(word.to_owned()), backend))
        };
        let mut overrides = Vec::new();
        if let Some(header) = annotations.parsed::<HeaderName>("canary-by-header") {
            let value = annotations.parsed("canary-by-header-value").map(ValueMatch::Exact);
            let pattern = |text| Ok(ValueMatch::Regex(Pattern::anywhere(text)?));
            let value = value.or_else(|| annotations.with("canary-by-header-pattern", pattern));
            let values = value
                .map_or_else(|| always_and_never().to_vec(), |value| vec![(value, CANARY_BACKEND)]);
            overrides.extend(
                values
                    .into_iter()
                    .map(|(value, backend)| (Condition::Header(header.clone(), value), backend)),
            );
        }
        if let Some(cookie) = annotations.parsed::<String>("canary-by-cookie") {
            overrides.extend(
                always_and_never()
                    .map(|(value, backend)| (Condition::Cookie(cookie.clone(), value), backend)),
            );
        }
        let min_total = if annotations.dialect == IngressDefaults::Nginx { 100 } else { 1 };
        let total = annotations.parsed::<u32>("canary-weight-total").unwrap_or(100).max(min_total);
        let weight = annotations.parsed("canary-weight").unwrap_or(0).min(total);
        Some(Self { weight, total_weight: total, overrides })
    }

    /// Adds the backend of the route `canary` to the route `main`, and divides the requests between
    /// the two backends. Does nothing unless each route has exactly one backend.
    pub(super) fn add_canary_backend_to_route(&self, main: &mut Route, canary: &Route) {
        let [main_backend] = &mut main.backends[..] else { return };
        let [canary_backend] = &canary.backends[..] else { return };
        let mut canary_backend = Backend { weight: self.weight, ..canary_backend.clone() };
        main_backend.weight = self.total_weight - self.weight;
        if let (Ok(main_upstream), Ok(canary_upstream)) =
            (&main_backend.upstream, &mut canary_backend.upstream)
        {
            canary_upstream.http2 |= main_upstream.http2;
            canary_upstream.tls.clone_from(&main_upstream.tls);
        }
        main.backends.push(canary_backend);
        main.falls_back = true;
        main.overrides.clone_from(&self.overrides);
    }
}
