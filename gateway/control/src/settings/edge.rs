//! The settings that describe other proxies in front of the gateway, such as a load balancer.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use http::HeaderName;
use ipnet::IpNet;
use skiff_gateway_dataplane::server::Edge;

use super::Settings;

const TRUSTED_PROXIES_KEY: &str = "proxy-real-ip-cidr";
/// The proxies that are trusted by default. Unlike Skiff, ingress-nginx trusts every address by
/// default, which lets any client forge its address to pass an allow-list.
const DEFAULT_TRUSTED_PROXIES: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];

impl Settings {
    /// Returns the settings for proxies in front of the gateway. They say which proxies to trust,
    /// and how these proxies pass on the client's address. Also returns a warning if a header name
    /// is invalid, or if the list of trusted proxies is missing or unused.
    pub(crate) fn front_proxy_settings(&self) -> (Edge, Option<String>) {
        let is_on = |name| self.flag(name) == Some(true);
        let proxy_protocol = is_on("use-proxy-protocol");
        let forwarded_origin = is_on("use-forwarded-headers");
        let headers = ["forwarded-for-header", "forwarded-host-header"];
        let [address_header, host_header] = headers.map(|name| self.parsed::<HeaderName>(name));
        let mut edge = Edge {
            trusted: Vec::new(),
            proxy_protocol,
            forwarded_address: forwarded_origin || (is_on("enable-real-ip") && !proxy_protocol),
            forwarded_origin,
            address_header,
            host_header,
            full_chain: forwarded_origin && is_on("compute-full-forwarded-for"),
            original_uri: is_on("proxy-add-original-uri-header"),
            drop_underscores: self.flag("enable-underscores-in-headers") == Some(false),
        };
        let is_invalid =
            |name: &&str| self.text(name).is_some() && self.parsed::<HeaderName>(name).is_none();
        let is_used = edge.proxy_protocol || edge.forwarded_address;
        let problem = match (
            headers.into_iter().find(is_invalid),
            self.ip_ranges(TRUSTED_PROXIES_KEY),
            is_used,
        ) {
            (Some(name), ..) => {
                Some(format!("{name}: the value is not a valid header name; no proxy is trusted"))
            }
            (None, Some(ranges), true) => {
                edge.trusted = ranges;
                None
            }
            (None, None, true) => {
                edge.trusted = DEFAULT_TRUSTED_PROXIES.map(IpNet::from).into();
                Some(format!(
                    "{TRUSTED_PROXIES_KEY}: only 127.0.0.1 and ::1 are trusted until you list your proxies \
                         in this setting"
                ))
            }
            (None, Some(_), false) => Some(format!(
                "{TRUSTED_PROXIES_KEY}: this setting needs use-forwarded-headers or \
                 use-proxy-protocol"
            )),
            (None, None, false) => None,
        };
        (edge, problem)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn trust_needs_a_switch_and_ranges() {
        for (switch, ranges, header, trusted, warnings) in [
            ("", "", "", "[]", 0),
            ("true", "10.0.0.0/8", "CF-Connecting-IP", "[10.0.0.0/8]", 0),
            ("true", "10.0.0.0/8", "a b", "[]", 1),
            ("true", "", "", "[127.0.0.1/32, ::1/128]", 1),
            ("false", "10.0.0.0/8", "", "[]", 1),
        ] {
            let data = json!({"use-forwarded-headers": switch, TRUSTED_PROXIES_KEY: ranges, "forwarded-for-header": header});
            let settings = Settings::new(&json!({"data": data}), &Value::Null);
            let found = format!("{:?}", settings.front_proxy_settings().0.trusted);
            assert_eq!((&*found, settings.warnings.len()), (trusted, warnings), "{data}");
            assert_eq!(settings.rejection_reason().is_some(), header == "a b", "{data}");
        }
    }
}
