//! Counts requests by consumer. A consumer is a client that the gateway has authenticated.
//!
//! The admin port requires no login, but user names must stay private. They are personal data, and
//! they help an attacker who tries to guess passwords. So a caller without the admin token sees
//! only the names of API keys, and the names that a policy publishes.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use skiff_util::metrics::Family;

use super::metrics::{Metrics, RouteStats, STATUS_CLASSES, route_labels};
use crate::filters::Policies;
use crate::request::Request;
use crate::stats::{AuthenticatedClient, Stats};
use crate::table::Policy;

/// The request counters of one consumer (an authenticated client) on one route.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ConsumerStats {
    /// The name of the authenticated client. It is `<private>` if the name may be shown only to
    /// callers with the admin token. If there are too many clients to count separately, the rest
    /// are reported together as `<other>`.
    pub consumer: String,
    /// The route, with counters that include only the requests of this authenticated client.
    pub route: RouteStats,
}

/// A policy can decide an authenticated client's public name in the metrics. This is that policy,
/// or `None` if no policy decides the name.
#[derive(Default)]
pub(crate) struct ClientMetricNamePolicy(Option<Arc<Policy>>);

impl ClientMetricNamePolicy {
    pub(crate) fn from_policies(policies: Policies<'_>) -> Self {
        let by_template = policies.most_specific_setting(|policy| policy.consumer.as_ref());
        let by_key = || Some(policies.most_specific_setting(|policy| policy.api_keys.as_ref())?.0);
        let policy = by_template.map(|(policy, _)| policy).or_else(by_key);
        Self(policy.cloned())
    }

    /// Returns the name of the request's client in the metrics. Returns `None` if the client is not
    /// authenticated, so that anonymous clients cannot create new metric series.
    pub(crate) fn consumer_of_request(&self, request: &Request) -> Option<AuthenticatedClient> {
        let user = request.user.as_ref()?;
        let (name, is_public) = match self.0.as_deref() {
            Some(Policy { consumer: Some(template), .. }) => (request.render(template), true),
            Some(Policy { api_keys: Some(keys), .. }) => (user.clone(), keys.names.contains(user)),
            _ => (user.clone(), false),
        };
        (!name.is_empty()).then_some(AuthenticatedClient { name, is_public })
    }
}

/// Whether a report shows the names of consumers who have logged in as users.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum UserNames {
    Shown,
    Hidden,
}

impl Metrics {
    pub(crate) fn consumer_stats(&self, names: UserNames) -> Vec<ConsumerStats> {
        let mut all = Vec::new();
        for (source, counters) in self.counters_by_source() {
            let mut sums = BTreeMap::<String, Stats>::new();
            for (consumer, stats) in counters.lock().stats_by_consumer() {
                let name = if names == UserNames::Shown || consumer.is_public {
                    consumer.name.as_str()
                } else {
                    "<private>"
                };
                sums.entry(name.to_owned()).or_default().add(stats);
            }
            all.extend(sums.into_iter().map(|(consumer, stats)| ConsumerStats {
                consumer,
                route: RouteStats::new(&source, stats),
            }));
        }
        all
    }
}

pub(super) fn consumer_requests_metric(consumers: Vec<ConsumerStats>) -> Family {
    let mut family = Family::counter(
        "skiff_gateway_consumer_requests_total",
        "Authenticated requests by route, consumer and status class.",
    );
    for ConsumerStats { consumer, route } in consumers {
        let labels = route_labels([&route.kind, &route.namespace, &route.name]);
        let counts = STATUS_CLASSES.into_iter().zip(route.stats.classes);
        for (code, count) in counts.filter(|(_, count)| *count > 0) {
            family.add(&[&labels[..], &[("consumer", &consumer), ("code", code)]].concat(), count);
        }
    }
    family
}
