//! Policies, which control access to a route and limit its requests. They are built from
//! annotations or from a TrafficPolicy.

use std::collections::HashSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use ipnet::{AddrParseError, IpNet};

use super::traffic::Traffic;
use super::{ConfigError, ConfigResult, Template, invalid};

/// The access rules, limits and other settings that one object, such as an Ingress or a
/// TrafficPolicy, defines.
#[derive(Clone, Default)]
pub struct Policy {
    /// The object's kind and name, such as `Ingress default/shop`. Counters are stored under this
    /// name, so they are kept when the routing table is replaced.
    pub name: String,
    /// The reason why the policy cannot be enforced. If this is set, every request gets status 500.
    pub invalid: Option<String>,
    /// The address ranges of the allowed clients. If the list is not empty, all other clients get
    /// status 403.
    pub allow: Vec<IpNet>,
    /// The address ranges of the clients that are rejected with status 403.
    pub deny: Vec<IpNet>,
    /// The maximum size of a request body. A request with a larger body gets status 413.
    pub max_body_bytes: Option<u64>,
    /// The rate limits. Requests are counted across all gateways of the cluster.
    pub rate_limits: Vec<RateLimit>,
    /// The maximum number of requests that one client address may have open at the same time. Each
    /// gateway process keeps its own count.
    pub max_concurrent_per_client: Option<u32>,
    /// Clients that are exempt from rate and concurrency limits.
    pub unlimited: Vec<IpNet>,
    /// The HTTP status for a request that exceeds a rate or concurrency limit. The default is 429.
    pub limit_status: Option<http::StatusCode>,
    /// HTTP basic authentication.
    pub basic_auth: Option<BasicAuth>,
    /// The policy's advanced settings, such as JWT authentication, caching and retries.
    pub traffic: Option<Arc<Traffic>>,
}

impl Policy {
    /// Returns the policy's `traffic` settings for modification, and creates them if they are
    /// missing. Use this only while the policy is being built.
    ///
    /// # Panics
    /// Panics if a clone of the policy shares these settings.
    pub fn traffic_mut(&mut self) -> &mut Traffic {
        Arc::get_mut(self.traffic.get_or_insert_default()).expect("the policy is not shared yet")
    }

    /// Wraps `policies` in one policy for a route. The wrapped policies apply only to the route's
    /// requests for one backend, whose `Upstream::name` is `name`. Their access rules have no
    /// effect.
    ///
    /// If settings conflict, the route's own policies win. The wrapped policies come second, and
    /// the listener's policies come last.
    pub fn for_upstream(name: &str, policies: Vec<Arc<Self>>) -> Arc<Self> {
        let mut wrapper = Self { name: format!("policies of {name}"), ..Self::default() };
        wrapper.traffic_mut().upstream_policies = Some((name.to_owned(), policies));
        Arc::new(wrapper)
    }

    /// Returns whether the policy has an access rule that can reject a client, such as a password
    /// check. Rate, concurrency and size limits do not count as access rules.
    pub(super) fn restricts_access(&self) -> bool {
        self.invalid.is_some()
            || self.basic_auth.is_some()
            || !(self.allow.is_empty() && self.deny.is_empty())
            || self.traffic.as_deref().is_some_and(|traffic| {
                traffic
                    .fixed_response
                    .as_ref()
                    .is_some_and(|response| !response.status.is_success())
                    || traffic.authenticates()
                    || traffic.access.authorization.is_some()
                    || traffic.edits.may_refuse()
            })
    }
}

/// A rate limit. The template in the field `key` groups the requests, for example by client
/// address. Each group is counted separately.
#[derive(Clone, Debug)]
pub struct RateLimit {
    /// The number of requests that are allowed in each period.
    pub requests: u32,
    /// The length of one counting period.
    pub per: Duration,
    /// The size of a token bucket, which refills at a steady rate. If this is `None`, requests are
    /// counted in fixed time windows instead.
    pub burst: Option<u32>,
    /// The template whose value selects the counter, such as `$remote_addr`. With an empty
    /// template, all requests share one counter.
    pub key: Template,
}

/// Users for HTTP basic authentication.
#[derive(Clone, Debug)]
pub struct BasicAuth {
    /// The realm, which is the text that the browser shows in its password prompt.
    pub realm: String,
    /// The name and the password hash of each user.
    pub users: Vec<(String, String)>,
}

impl BasicAuth {
    /// Parses the `user:hash` lines of an htpasswd file, and skips unusable lines. Returns the
    /// users, and the reason why the first unusable line was skipped. Returns an error if lines
    /// were skipped and no user is left.
    pub fn from_htpasswd(realm: &str, file: &str) -> ConfigResult<(Self, Option<ConfigError>)> {
        let mut users = Vec::new();
        let mut seen = HashSet::new();
        let mut skipped = None;
        for line in
            file.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'))
        {
            let problem = match line.split(':').collect::<Vec<_>>()[..] {
                // If the htpasswd file has several lines for one user, ignore all but the first.
                // This also applies if the first line's hash is unusable, so that the user cannot
                // log in.
                [user, _, ..] if !seen.insert(user) => None,
                [user, hash, ..] => match check_password_hash(user, hash) {
                    Ok(()) => {
                        users.push((user.to_owned(), hash.to_owned()));
                        None
                    }
                    Err(error) => Some(error),
                },
                _ => Some(invalid!("a line of the htpasswd file does not have the form user:hash")),
            };
            skipped = skipped.or(problem);
        }
        match skipped {
            Some(problem) if users.is_empty() => Err(problem),
            _ => Ok((Self { realm: realm.to_owned(), users }, skipped)),
        }
    }
}

/// Parses a CIDR range. A single IP address is parsed as a range that contains only that address.
pub fn parse_range(text: &str) -> Result<IpNet, AddrParseError> {
    let address = text.parse::<IpAddr>().map(IpNet::from);
    address.or_else(|_| skiff_util::ip::range_without_leading_zeros(text).parse())
}

/// Rejects a password hash if its algorithm is unknown. Also rejects a hash that is so slow to
/// compute that users of other routes would have to wait.
fn check_password_hash(user: &str, hash: &str) -> ConfigResult<()> {
    let rounds = |field: &str| field.strip_prefix("rounds=")?.parse::<u32>().ok();
    match hash.split('$').collect::<Vec<_>>()[..] {
        ["", "2a" | "2b" | "2y", cost, ..] if cost.len() != 2 || cost > "14" => {
            Err(invalid!("the bcrypt cost of {user:?} is above 14; lower it with htpasswd -C"))
        }
        ["", "5" | "6", field, ..] if rounds(field) > Some(1_000_000) => Err(invalid!(
            "the hash of {user:?} has over a million rounds; lower them with htpasswd -r"
        )),
        ["", "apr1" | "1" | "2a" | "2b" | "2y" | "5" | "6", _, ..] => Ok(()),
        _ if ["{SHA}", "{SSHA}", "{PLAIN}"].iter().any(|scheme| hash.starts_with(scheme)) => Ok(()),
        _ => Err(invalid!(
            "the password hash of {user:?} is not supported; create it with htpasswd -B"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unusable_line_locks_out_only_its_user() {
        for bad in ["bob", "bob:!\nbob:{PLAIN}b", "bob:$2y$31$x", "bob:$6$rounds=9000000$s$x"] {
            assert!(BasicAuth::from_htpasswd("", bad).is_err(), "{bad}");
            let (auth, skipped) =
                BasicAuth::from_htpasswd("", &format!("{bad}\nann:$5$s$x")).unwrap();
            assert_eq!((auth.users.len(), skipped.is_some()), (1, true), "{bad}");
        }
    }
}
