//! Policies: access control and limits, from annotations or a TrafficPolicy.

use std::collections::HashSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use ipnet::{AddrParseError, IpNet};

use super::traffic::Traffic;
use super::{ConfigResult, Template, invalid};

/// The policies of one object.
#[derive(Clone, Default)]
pub struct Policy {
    /// For example `Ingress default/shop`. Counters are kept by this name, so they outlive a table.
    pub name: String,
    /// The reason why the policy cannot be enforced. Every request then gets a 500.
    pub invalid: Option<String>,
    /// If not empty, other clients get a 403.
    pub allow: Vec<IpNet>,
    /// These clients get a 403.
    pub deny: Vec<IpNet>,
    /// A larger request body gets a 413.
    pub max_body_bytes: Option<u64>,
    /// Limits for the whole cluster.
    pub rate_limits: Vec<RateLimit>,
    /// Concurrent requests of one client address on one gateway.
    pub max_concurrent_per_client: Option<u32>,
    /// Clients that are exempt from rate and concurrency limits.
    pub unlimited: Vec<IpNet>,
    /// The status for a request over a limit; 429 by default.
    pub limit_status: Option<http::StatusCode>,
    /// HTTP basic authentication.
    pub basic_auth: Option<BasicAuth>,
    /// All further settings.
    pub traffic: Option<Arc<Traffic>>,
}

impl Policy {
    /// Returns the further settings of a policy that is being built.
    ///
    /// # Panics
    /// If a clone of the policy shares them.
    pub fn traffic_mut(&mut self) -> &mut Traffic {
        Arc::get_mut(self.traffic.get_or_insert_default()).expect("the policy is not shared yet")
    }

    /// Wraps policies for a route, so that they apply only on the way to the upstream of this
    /// name. They yield to the route's own, and go before the listener's. Guards have no effect.
    pub fn for_upstream(name: &str, policies: Vec<Arc<Self>>) -> Arc<Self> {
        let mut wrapper = Self { name: format!("policies of {name}"), ..Self::default() };
        wrapper.traffic_mut().upstream_policies = Some((name.to_owned(), policies));
        Arc::new(wrapper)
    }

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

/// A limit of requests for each value of a key.
#[derive(Clone, Debug)]
pub struct RateLimit {
    /// The number of requests in each period.
    pub requests: u32,
    /// The period.
    pub per: Duration,
    /// The size of a token bucket that refills steadily. `None` counts in fixed windows.
    pub burst: Option<u32>,
    /// For example `$remote_addr`. An empty template counts all requests together.
    pub key: Template,
}

/// Users for HTTP basic authentication.
#[derive(Clone, Debug)]
pub struct BasicAuth {
    /// The text of the browser's prompt.
    pub realm: String,
    /// Names and password hashes.
    pub users: Vec<(String, String)>,
}

impl BasicAuth {
    /// Parses the `user:hash` lines of an htpasswd file. Unusable lines are logged and skipped;
    /// they are an error if no user is left.
    pub fn from_htpasswd(realm: &str, file: &str) -> Result<Self, String> {
        let (auth, skipped) = Self::with_skipped(realm, file)?;
        if let Some(cause) = skipped {
            tracing::warn!(realm, cause, "a user cannot log in");
        }
        Ok(auth)
    }

    /// As [`Self::from_htpasswd`], but returns the problem of the first skipped line.
    pub fn with_skipped(realm: &str, file: &str) -> Result<(Self, Option<String>), String> {
        let mut users = Vec::new();
        let mut seen = HashSet::new();
        let mut skipped = None;
        for line in
            file.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'))
        {
            let problem = match line.split(':').collect::<Vec<_>>()[..] {
                // A user's first line counts, even if it locks the account.
                [user, _, ..] if !seen.insert(user) => None,
                [user, hash, ..] => match check_password_hash(user, hash) {
                    Ok(()) => {
                        users.push((user.to_owned(), hash.to_owned()));
                        None
                    }
                    Err(error) => Some(String::from(error)),
                },
                _ => Some("a line of the htpasswd file is not user:hash".to_owned()),
            };
            skipped = skipped.or(problem);
        }
        match skipped {
            Some(problem) if users.is_empty() => Err(problem),
            _ => Ok((Self { realm: realm.to_owned(), users }, skipped)),
        }
    }
}

/// Parses a CIDR range, or an address as the range of itself.
pub fn parse_range(text: &str) -> Result<IpNet, AddrParseError> {
    text.parse::<IpAddr>().map(IpNet::from).or_else(|_| text.parse())
}

/// Refuses unknown schemes, and costs that would keep other routes' users waiting.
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
                BasicAuth::with_skipped("", &format!("{bad}\nann:$5$s$x")).unwrap();
            assert_eq!((auth.users.len(), skipped.is_some()), (1, true), "{bad}");
        }
    }
}
