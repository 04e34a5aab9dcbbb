//! Translates the Ingress annotations that control how requests are sent to a backend: time-outs,
//! load balancing, failover and buffering.

use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use skiff_gateway_dataplane::table::policy::{Balance, Delivery, Failover};
use skiff_gateway_dataplane::table::{ConfigResult, Policy, Route, invalid};

use super::annotations::{Annotations, parse_annotation_value};
use crate::settings::IngressDefaults;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);

/// Reads the annotations for time-outs, load balancing, failover and buffering. The time-outs are
/// set directly on `route`. The rest goes into a `Policy` at the end of `route.policies`, so that a
/// TrafficPolicy can override it.
pub(super) fn read_delivery_annotations(annotations: &mut Annotations<'_>, route: &mut Route) {
    let is_nginx = annotations.dialect == IngressDefaults::Nginx;
    let [connect, read, send] = ["connect", "read", "send"].map(|step| {
        let seconds = |text: &str| parse_annotation_value::<NonZeroU32>(text.trim_end_matches('s'));
        let seconds = annotations.with(&format!("proxy-{step}-timeout"), seconds);
        seconds.map(|seconds| Duration::from_secs(seconds.get().into()))
    });
    route.timeouts.connect = connect;
    // The longer of the read and send time-outs applies to both directions, unless the Ingress uses
    // the defaults of ingress-nginx.
    route.timeouts.idle = read.or(Some(DEFAULT_TIMEOUT)).max(send.filter(|_| !is_nginx));

    let delivery = Delivery {
        send_timeout: is_nginx.then(|| send.unwrap_or(DEFAULT_TIMEOUT)),
        buffers_requests: annotations.flag("proxy-request-buffering").or(is_nginx.then_some(true)),
        balance: read_load_balancing(annotations),
        failover: read_failover(annotations, is_nginx),
        ..Delivery::default()
    };
    if delivery.buffers_requests.is_some()
        || delivery.balance.is_some()
        || delivery.failover.is_some()
    {
        // Put the settings for buffering, load balancing and failover into a new `Policy`. Its name
        // need not be unique for each Ingress, because this policy rejects no requests and has no
        // counters.
        let policy =
            Policy { name: "backend annotations".to_owned(), delivery, ..Policy::default() };
        route.policies.push(Arc::new(policy));
    }
}

fn read_load_balancing(annotations: &mut Annotations<'_>) -> Option<Balance> {
    let algorithm = annotations.with("load-balance", |text| match text {
        "round_robin" => Ok(None),
        "ewma" => Ok(Some(Balance::LeastRequest)),
        _ => Err(invalid!("{text:?} is neither round_robin nor ewma")),
    });
    let variables = annotations.variables.clone();
    let key = |text: &str| variables.parse_template(text);
    let Some(key) = annotations.with("upstream-hash-by", key) else { return algorithm? };
    let size = annotations.parsed::<usize>("upstream-hash-by-subset-size").filter(|size| *size > 0);
    let has_subsets = annotations.flag("upstream-hash-by-subset") == Some(true);
    Some(Balance::Hash(key, if has_subsets { size.unwrap_or(3) } else { 1 }))
}

fn read_failover(annotations: &mut Annotations<'_>, is_nginx: bool) -> Option<Failover> {
    let configured = annotations.with("proxy-next-upstream", parse_failover_conditions);
    let tries = annotations.parsed::<u32>("proxy-next-upstream-tries");
    let seconds = annotations.parsed::<u64>("proxy-next-upstream-timeout");
    let any_method = annotations.scope.settings.flag("retry-non-idempotent") == Some(true);
    let is_wanted = is_nginx || any_method || tries.is_some() || seconds.is_some();
    let mut failover = configured
        .or_else(|| parse_failover_conditions("error timeout").ok().filter(|_| is_wanted))?;
    failover.any_method |= any_method;
    // The value 0 means no limit, both for the number of tries and for the time.
    failover.tries = if tries == Some(0) { u32::MAX } else { tries.unwrap_or(3) };
    failover.within = seconds.filter(|seconds| *seconds > 0).map(Duration::from_secs);
    Some(failover)
}

fn parse_failover_conditions(text: &str) -> ConfigResult<Failover> {
    let mut failover = Failover::default();
    for word in text.split_whitespace() {
        match (word, word.strip_prefix("http_").map(str::parse::<u16>)) {
            ("off", _) => return Ok(Failover::default()),
            ("error", _) => failover.on_error = true,
            ("timeout", _) => failover.on_timeout = true,
            ("invalid_header", _) => failover.on_invalid = true,
            ("non_idempotent", _) => failover.any_method = true,
            (_, Some(Ok(code @ (403 | 404 | 429 | 500 | 502..=504)))) => failover.codes.push(code),
            _ => {
                return Err(invalid!(
                    "{word:?} is not a known condition for retrying on another pod; use for \
                     example error, timeout or http_503"
                ));
            }
        }
    }
    Ok(failover)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::kind::Kind;
    use crate::memo::Reader;
    use crate::resources::ingress::Ingress;
    use crate::settings::IngressDefaults::{Nginx, Skiff};
    use crate::tests::key;
    use crate::translation::TranslationContext;

    #[test]
    fn annotations_and_dialect_control_the_delivery_to_the_backend() {
        let key = key(Kind::Ingress, "a/i");
        let (objects, services, policies) = Default::default();
        let reader = Reader::new(&key, &objects);
        let scope = TranslationContext::new(&reader, &services, &policies);
        for (dialect, pairs, expected) in [
            (Skiff, "load-balance=round_robin", "Some(60s) None"),
            (Skiff, "proxy-read-timeout=5,proxy-send-timeout=600", "Some(600s) None"),
            (Nginx, "proxy-read-timeout=5,proxy-send-timeout=600", "Some(5s) Some((Some(600s)"),
            (Nginx, "", "Some(true), None, Some(Failover { on_error: true, on_timeout: true"),
            (Nginx, "proxy-request-buffering=off", "(Some(60s), Some(false)"),
            (Nginx, "proxy-next-upstream=error off", "on_error: false, on_timeout: false"),
            (
                Skiff,
                "proxy-next-upstream=http_503 non_idempotent",
                "[503], any_method: true, tries: 3",
            ),
            (Skiff, "proxy-next-upstream=http_200", "Some(60s) None"),
            (Skiff, "proxy-next-upstream-tries=2,proxy-next-upstream-timeout=0", "2, within: None"),
            (Skiff, "load-balance=ewma", "Some(LeastRequest), None"),
            (Skiff, "load-balance=ewma,upstream-hash-by=$binary_remote_addr", "ClientAddress"),
            (Skiff, "upstream-hash-by=$uri,upstream-hash-by-subset=true", "}, 3))"),
        ] {
            let annotations = pairs.split(',').filter_map(|pair| pair.split_once('='));
            let annotations = annotations
                .map(|(name, value)| (format!("nginx.ingress.kubernetes.io/{name}"), value));
            let ingress = json!({"metadata": {"annotations": Value::from_iter(annotations)}});
            let ingress = Ingress::from_json(ingress);
            let mut route = Route::default();
            read_delivery_annotations(
                &mut Annotations::from_ingress(scope, &ingress, dialect),
                &mut route,
            );
            let delivery = route.policies.first().map(|policy| &policy.delivery);
            let settings = delivery.map(|delivery| {
                (
                    delivery.send_timeout,
                    delivery.buffers_requests,
                    &delivery.balance,
                    &delivery.failover,
                )
            });
            let actual = format!("{:?} {settings:?}", route.timeouts.idle);
            assert!(actual.contains(expected), "{pairs}: {actual}");
        }
    }
}
