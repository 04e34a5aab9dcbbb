//! Checks the hosts that a container connects to (its peers). The hosts in the container's
//! environment variables and command are compared with the Services in the namespace.
//!
//! These checks explain why one container fails. `trace/calls/` follows the calls further.

use super::{TracedContainer, variables};
use crate::cluster::Cluster;
use crate::facts::Reach;
use crate::kind::Kind;
use crate::object::{Container, Object};
use crate::trace::advice::{self, Finding};
use crate::trace::calls::wrong_port_remedy;

/// The URL schemes whose URLs contain a host name, each with its default port.
const DEFAULT_PORT_BY_SCHEME: &[(&str, i64)] = &[
    ("http", 80),
    ("https", 443),
    ("redis", 6379),
    ("postgres", 5432),
    ("postgresql", 5432),
    ("mysql", 3306),
    ("mongodb", 27017),
    ("amqp", 5672),
    ("nats", 4222),
];
/// The end of the message about an address that should name a Service instead of `localhost`.
pub(in crate::trace) const REFERS_TO_LOCALHOST: &str =
    "refers to localhost, which is the pod itself";
/// If the name of a variable has one of these words, as `CORS_ORIGIN` does, the program probably only
/// passes the address on to its clients.
const WORDS_OF_PASSED_ON_ADDRESSES: &[&str] =
    &["ADVERTISE", "ADVERTISED", "CALLBACK", "CORS", "ORIGIN", "ORIGINS", "PUBLIC", "REDIRECT"];
/// Maximum number of host names that a trace checks for one container.
const MAX_PEERS: usize = 16;

type HostAndPort<'a> = (&'a str, Option<i64>);

/// The place in a container's configuration that contains an address.
pub(in crate::trace) struct Place {
    /// The name of the place, such as `variable DB_HOST`.
    pub(in crate::trace) name: String,
    /// Whether the user has certainly written the address so that this container connects to it.
    ///
    /// This is not certain for a variable from `envFrom`, because several workloads often share one
    /// ConfigMap. And a command without a port, such as `nslookup db`, may only look up the name.
    pub(in crate::trace) is_deliberate: bool,
}

impl TracedContainer<'_> {
    /// Finds the first host in the container's settings that the container cannot reach. A Service
    /// without ready endpoints is reported only if `is_container_failing_or_stuck` is true.
    pub(super) fn find_unreachable_host(
        &self,
        is_container_failing_or_stuck: bool,
    ) -> Option<Finding> {
        configured_addresses(self.cluster, self.pod, self.spec).find_map(|(place, (host, port))| {
            // The name of the place begins a sentence.
            let mut place = place.name;
            place[..1].make_ascii_uppercase();
            if matches!(host, "localhost" | "127.0.0.1") {
                return self.find_service_meant_by_localhost(&place, port);
            }
            let name = service_name_of_host(self.pod, host)?;
            let Some(service) = self.find_in_namespace(Kind::Service, name) else {
                return self.find_missing_service(&place, host);
            };
            let ports = Vec::from_iter(service.spec.ports.iter().map(|port| port.port));
            if let Some(port) =
                port.filter(|port| service.cluster_ip().is_some() && !ports.contains(port))
            {
                return Some(Finding::new(
                    format!(
                        "{place} refers to port {port} of Service {name}, which has no such port"
                    ),
                    wrong_port_remedy(service, port),
                ));
            }
            let has_ready_endpoint = service.needs_no_endpoints()
                || self
                    .cluster
                    .endpoint_slices_of(service)
                    .any(|slice| slice.ready_endpoints().next().is_some());
            (is_container_failing_or_stuck && !has_ready_endpoint).then(|| {
                Finding::new(
                    format!("{place} refers to Service {name}, which has no ready endpoint"),
                    format!(
                        "Fix that Service first (skiffctl trace {}).",
                        advice::command_arguments_for(service)
                    ),
                )
            })
        })
    }

    /// Returns a finding if `host` refers to a Service that does not exist. `place` says where the
    /// host name was found, such as `Variable DB_HOST`.
    pub(super) fn find_missing_service(&self, place: &str, host: &str) -> Option<Finding> {
        let name = service_name_of_host(self.pod, host)
            .filter(|_| self.cluster.may_read(Kind::Service))?;
        self.find_in_namespace(Kind::Service, name).is_none().then(|| {
            Finding::new(
                format!("{place} refers to the host {name}, but the namespace has no such Service"),
                self.reference_lookup().missing_object_remedy(Kind::Service, name),
            )
        })
    }

    /// Checks an environment variable or command that refers to `localhost`. `place` describes the
    /// variable or command. Returns a problem with advice if the pod does not listen on the port,
    /// and the user probably meant a Service.
    fn find_service_meant_by_localhost(&self, place: &str, port: Option<i64>) -> Option<Finding> {
        let sockets = self.answers.facts.current_sockets_of(self.pod).ok()?;
        let is_closed = |port| sockets.reach("TCP", port, &self.pod.status.pod_ip) == Reach::Closed;
        let place_words = place.to_lowercase();
        let is_meant = |service: &&Object| {
            let is_named = place_words.split([' ', '_']).any(|word| word == service.name());
            // If a Service has the same port as the `localhost` address, the user may have meant
            // that Service. Assume so only for the ports of databases. A web server's setting for
            // its own public URL often contains `localhost`.
            let is_database = |port| {
                DEFAULT_PORT_BY_SCHEME.iter().any(|(scheme, default_port)| {
                    *default_port == port && !scheme.starts_with("http")
                })
            };
            let mut ports = service.spec.ports.iter().map(|service_port| service_port.port);
            !service.selects_pod(self.pod)
                && ports.any(|service_port| {
                    is_closed(port.unwrap_or(service_port))
                        && (is_named || port == Some(service_port) && is_database(service_port))
                })
        };
        let service =
            self.cluster.list(Kind::Service, &self.pod.metadata.namespace).find(is_meant)?;
        Some(Finding::new(
            format!("{place} {REFERS_TO_LOCALHOST}"),
            format!("Use the name of the Service: {}.", service.name()),
        ))
    }
}

/// Returns the names of the Services that the pod's environment variables and commands refer to.
/// Only Services in the pod's namespace count.
pub(in crate::trace) fn referenced_service_names<'a>(
    cluster: &'a Cluster,
    pod: &'a Object,
) -> impl Iterator<Item = &'a str> {
    pod.all_containers()
        .flat_map(|spec| configured_addresses(cluster, pod, spec))
        .filter_map(|(_, (host, _))| service_name_of_host(pod, host))
}

/// If `host` refers to a Service in the pod's namespace, returns the Service's name. Returns `None`
/// if `host` could mean anything else, such as an external server.
fn service_name_of_host<'a>(pod: &Object, host: &'a str) -> Option<&'a str> {
    let short =
        host.trim_end_matches('.').trim_end_matches(".cluster.local").trim_end_matches(".svc");
    let name = short.strip_suffix(&format!(".{}", pod.metadata.namespace)).unwrap_or(short);
    let is_dns_label = name.len() < 64
        && name.starts_with(|c: char| c.is_ascii_lowercase())
        && name.bytes().all(|c| matches!(c, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_'));
    // A pod with `hostAliases`, `dnsConfig` or `hostNetwork` may resolve names that are not
    // Services, so its host names are not checked.
    let has_custom_dns =
        !pod.spec.host_aliases.is_empty() || pod.spec.dns_config.is_some() || pod.spec.host_network;
    (is_dns_label && !has_custom_dns && !has_other_meaning(pod, name)).then_some(name)
}

/// Returns whether `host` means the pod itself, or is the value of a setting and no host at all.
pub(in crate::trace) fn has_other_meaning(pod: &Object, host: &str) -> bool {
    ["localhost", "true", "false", "yes", "no", "none", "auto", pod.name()].contains(&host)
}

/// Returns the addresses in a container's environment variables and command. Each address comes
/// with the place where it was found.
pub(in crate::trace) fn configured_addresses<'a>(
    cluster: &'a Cluster,
    pod: &'a Object,
    spec: &'a Container,
) -> impl Iterator<Item = (Place, HostAndPort<'a>)> {
    let values = variables::environment_variables(cluster, pod, spec);
    let of_variables = values.iter().filter_map(|(name, &value)| {
        let address = address_in_url(value).or_else(|| {
            // The value of this environment variable is not a URL. Treat it as an address only if
            // the variable's name suggests one, as `DB_HOST` or `REDIS_ADDR` do.
            let (stem, last_word) =
                name.rsplit_once('_').or((name == "PGHOST").then_some(("PG", "HOST")))?;
            let (host, port) = split_host_and_port(value);
            let port_from_variable = || values.get(&format!("{stem}_PORT"))?.parse().ok();
            let is_host = last_word == "HOST" && !stem.ends_with("VIRTUAL");
            let is_address = port.is_some()
                && ["ADDR", "ADDRESS", "SERVER", "URL", "ENDPOINT"].contains(&last_word);
            (is_host || is_address).then(|| (host, port.or_else(port_from_variable)))
        });
        let is_passed_on = name.split('_').any(|word| WORDS_OF_PASSED_ON_ADDRESSES.contains(&word));
        let is_deliberate = !is_passed_on && spec.env.iter().any(|variable| variable.name == *name);
        Some((Place { name: format!("variable {name}"), is_deliberate }, address?))
    });
    let commands =
        spec.command.iter().chain(&spec.args).flat_map(|item| item.split([';', '&', '|', '\n']));
    let of_commands = commands.filter_map(address_in_command).map(|(host, port)| {
        let name = "the container's command".to_owned();
        (Place { name, is_deliberate: port.is_some() }, (host, port))
    });
    Vec::from_iter(of_variables.chain(of_commands).take(MAX_PEERS)).into_iter()
}

/// Returns the address that a shell command such as `curl` or `nc` connects to, or the address in a
/// single argument such as `--store=URL`.
fn address_in_command(command: &str) -> Option<HostAndPort<'_>> {
    let words = command.split_whitespace().map(|word| word.trim_matches(['"', '\'']));
    let mut words =
        words.skip_while(|word| ["until", "while", "if", "do", "then", "!", "exec"].contains(word));
    match words.next()? {
        "wget" | "curl" => words.find_map(address_in_url),
        "nc" | "nslookup" if !command.contains(" -l") => {
            let host = words.find(|word| word.starts_with(char::is_alphabetic))?;
            Some((host, words.next().and_then(|port| port.parse().ok())))
        }
        argument => address_in_url(argument.rsplit('=').next()?),
    }
}

fn address_in_url(text: &str) -> Option<HostAndPort<'_>> {
    let (scheme, after_scheme) = text.trim_start_matches("jdbc:").split_once("://")?;
    let (_, default_port) = DEFAULT_PORT_BY_SCHEME.iter().find(|(known, _)| *known == scheme)?;
    // An `@` in the path, as in `https://example.com/lib@latest`, is not followed by a host. Skip
    // such URLs.
    let path = after_scheme.split_once(['/', '?']).map_or("", |(_, path)| path);
    if scheme.starts_with("http") && path.contains('@') {
        return None;
    }
    // Remove the credentials before cutting off the path, because a password may contain a slash.
    let authority = after_scheme.rsplit('@').next()?.split(['/', '?', ',']).next()?;
    let Some((_, port)) = authority.split_once(':') else {
        return Some((authority, Some(*default_port)));
    };
    // A URL may contain `user:password@host`. If the password contains a shell operator such as
    // `&`, the command was split there, and only `user:pass` remains. Reject the URL if the text
    // after the colon is not a port, so that the report never shows a part of a password.
    (port.starts_with('$') || port.parse::<u16>().is_ok()).then(|| split_host_and_port(authority))
}

fn split_host_and_port(text: &str) -> HostAndPort<'_> {
    text.split_once(':').map_or((text, None), |(host, port)| (host, port.parse().ok()))
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_calls_name_a_host() {
        let cases = [
            ("until nc -z -w 2 db 5432", Some(("db", Some(5432)))),
            (" do wget -qO- 'http://api/x'", Some(("api", Some(80)))),
            ("--store=postgres://me:a/b@db:$(PORT)/shop", Some(("db", None))),
            ("nc -lk -p 80 -e cat", None),
            ("echo see http://docs", None),
            ("curl https://example.com/lib@latest", None),
            ("curl https://me:a@api/x", Some(("api", Some(443)))),
            ("--store=postgres://me:sword", None),
            ("s3://bucket", None),
        ];
        for (command, expected) in cases {
            assert_eq!(super::address_in_command(command), expected, "{command}");
        }
    }
}
