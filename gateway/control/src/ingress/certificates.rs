//! Chooses the certificate of each host.
//!
//! As in ingress-nginx, a rule's host gets the Secret of the `tls` entry that names it, or
//! else of the first whose certificate covers it; the oldest Ingress wins. Skiff's dialect
//! also serves a certificate that lacks its host, and hosts without a rule. No namespace can
//! replace a certificate of the host's owner.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::Value;
use skiff_gateway::table::{Certificate, ConfigResult, ServerTls, Within as _, invalid};

use super::sites::{Conflicts, Site, Sites, is_wide, warn, wildcard_of};
use super::translate::Plan;
use crate::json::Json as _;
use crate::kind::{Key, Kind};
use crate::memo::{Memos, Pass, Reader};
use crate::problem::Problem;
use crate::references::certificate;
use crate::settings::{Dialect, Settings};
use crate::translation::Scope;

/// A certificate with its source.
pub(super) struct Loaded {
    secret: Key,
    certificate: Certificate,
}

/// An entry of `spec.tls`.
struct Entry {
    hosts: Vec<String>,
    loaded: Option<Arc<Loaded>>,
}

/// The TLS settings, kept while the certificates stay, so that clients can resume sessions.
#[derive(Default)]
pub(super) struct Tls {
    /// The setting `default-ssl-certificate`.
    default: Memos<ConfigResult<Arc<Loaded>>>,
    served: Vec<(String, Arc<Loaded>)>,
    /// Hosts that get the default or the CA's certificate in place of a wider pattern's.
    uncovered: Vec<String>,
    /// Stands for the certificates of the ingress CA.
    issued: Option<Certificate>,
    server: Option<Arc<ServerTls>>,
}

type Chosen<'a> = BTreeMap<&'a str, &'a Arc<Loaded>>;

/// Reads `spec.tls` into a plan that has its hosts.
pub(super) fn read(scope: Scope<'_>, tls: &[Value], plan: &mut Plan, now: i64) {
    let is_nginx = plan.dialect == Dialect::Nginx;
    let mut entries =
        Vec::from_iter(tls.iter().map(|tls| Entry::read(scope, tls, now, &mut plan.warnings)));
    for entry in entries.iter_mut().filter(|entry| entry.hosts.is_empty() && !is_nginx) {
        let has_rules = plan.hosts.iter().any(|host| host.has_rule);
        let hosts = plan.hosts.iter().filter(|host| host.has_rule || !has_rules);
        entry.hosts.extend(hosts.map(|host| host.name.clone()));
    }
    for host in &mut plan.hosts {
        let named = entries.iter().filter(|entry| entry.hosts.contains(&host.name));
        let all = named.clone().chain(&entries);
        let covering = all.flat_map(|entry| &entry.loaded).find(|own| own.covers(&host.name));
        let first = named.clone().find_map(|entry| entry.loaded.as_ref());
        host.certificate = covering.or(first.filter(|_| !is_nginx)).cloned();
        let lists = |name: String| entries.iter().any(|entry| entry.hosts.contains(&name));
        host.has_tls = match is_nginx {
            true => !entries.is_empty() && host.has_rule && !host.name.is_empty(),
            false => named.count() > 0 || wildcard_of(&host.name).is_some_and(lists),
        };
    }
    for Entry { hosts, loaded } in entries {
        let Some(loaded) = loaded else { continue };
        for name in hosts {
            let is_alias = plan.hosts.iter().any(|host| host.aliases.contains(&name));
            let host = plan.hosts.iter().find(|host| host.name == name);
            let served = host.and_then(|host| host.certificate.as_ref()).unwrap_or(&loaded);
            if !name.is_empty() && !served.covers(&name) {
                let outcome = if is_nginx { "get the default one" } else { "will refuse it" };
                let message = format!(
                    "the certificate in {} is not valid for {name}; clients {outcome}",
                    loaded.secret
                );
                plan.warnings.push(Problem::new("InvalidCertificate", message));
            }
            if host.is_none() && (is_alias || !is_nginx) {
                plan.spare_certificates.push((name, loaded.clone()));
            }
        }
    }
}

impl Tls {
    pub(super) fn update(&mut self, pass: &mut Pass<'_>) {
        self.issued = pass.objects.issued.certificate().ok();
        self.default.update(pass, &[Kind::ConfigMap], &|reader, key, _| {
            let secret = reader.settings().object("default-ssl-certificate", Kind::Secret);
            let loaded = Loaded::read(reader, secret.filter(|_| *key == Settings::key())?);
            Some(loaded.within("the setting default-ssl-certificate has no effect"))
        });
    }

    pub(super) fn assemble(
        &mut self,
        plans: &[(&Key, &Plan)],
        sites: &Sites<'_>,
        conflicts: &mut Conflicts,
    ) -> Option<Arc<ServerTls>> {
        let mut chosen = choose(plans, sites, conflicts);
        let uncovered = uncovered(sites.iter().map(|(host, _)| host), &chosen);
        let mut fallback = self.issued.as_ref();
        match self.default.get(&Settings::key()) {
            Some(Ok(default)) => {
                prefer_default(default, sites, &mut chosen);
                chosen.insert("", default);
                fallback = Some(&default.certificate);
            }
            Some(Err(error)) => {
                let problem = Problem::ignored("InvalidCertificate", error.clone());
                let members = sites.iter().flat_map(|(_, site)| &site.members);
                for member in
                    members.filter(|one| one.host.has_tls && one.host.certificate.is_none())
                {
                    warn(conflicts, member.key, problem.clone());
                }
            }
            None => {}
        }
        let observed = self.served.iter().map(|(host, own)| (host.as_str(), Arc::as_ptr(own)));
        let is_current = chosen.iter().map(|(&host, &own)| (host, Arc::as_ptr(own))).eq(observed);
        if self.server.is_none() || !is_current || self.uncovered != uncovered {
            self.uncovered = uncovered;
            self.served =
                chosen.iter().map(|(&host, &own)| (host.to_owned(), own.clone())).collect();
            let last = (!chosen.contains_key("")).then(String::new);
            let rest = self.uncovered.iter().cloned().chain(last);
            let rest = rest.filter_map(|host| Some((host, fallback?.clone())));
            let all = self.served.iter().map(|(host, own)| (host.clone(), own.certificate.clone()));
            let server = ServerTls::new(all.chain(rest).collect(), None);
            self.server =
                server.inspect_err(|error| tracing::error!(error, "cannot serve HTTPS")).ok();
        }
        self.server.clone()
    }

    /// The hosts with the names of their Secrets.
    #[cfg(test)]
    pub(super) fn describe(&self) -> String {
        let served = self.served.iter().map(|(host, own)| format!("{host}={}", own.secret.name));
        Vec::from_iter(served).join(" ")
    }
}

fn choose<'a>(
    plans: &[(&'a Key, &'a Plan)],
    sites: &Sites<'a>,
    conflicts: &mut Conflicts,
) -> Chosen<'a> {
    // Each offer has its host, and whether its Ingress has routes there.
    let mut offers: Vec<(&'a str, &'a Key, &'a Arc<Loaded>, bool)> = Vec::new();
    for (name, site) in sites.iter() {
        for member in &site.members {
            let own = member.host.certificate.as_ref();
            let own = own.filter(|own| member.host.name == name || own.covers(name));
            offers.extend(own.map(|own| (name, member.key, own, true)));
        }
    }
    for &(key, plan) in plans {
        offers.extend(
            plan.spare_certificates.iter().map(|(name, own)| (name.as_str(), key, own, false)),
        );
    }
    let site_of = |name: &str| sites.get(name).or_else(|| sites.wildcard(name));
    let is_guest = |name: &str, key: &Key| {
        !name.is_empty() && site_of(name).is_some_and(|site| !site.is_owned_by(key))
    };
    offers.sort_by_cached_key(|&(name, key, own, _)| {
        (!name.starts_with('*'), is_guest(name, key), !own.covers(name))
    });
    let mut chosen = Chosen::new();
    for (name, key, own, has_routes) in offers {
        let owner = site_of(name).map(Site::owner);
        // Only a host's owner can put a certificate before another namespace's wildcard.
        let wider = (owner.is_none() || is_guest(name, key)).then_some(name).and_then(wildcard_of);
        let wider = wider.and_then(|wider| chosen.get(wider.as_str()).copied());
        let wider = wider.filter(|wider| wider.secret.namespace != key.namespace);
        let cause = match (chosen.get(name).copied().or(wider), owner) {
            (Some(first), _) if first.secret == own.secret => continue,
            (Some(first), _) => format!("{} was named first", first.secret),
            (None, Some(owner)) if is_guest(name, key) && !has_routes => {
                format!("it belongs to the namespace of {owner}")
            }
            (None, _) => {
                chosen.insert(name, own);
                continue;
            }
        };
        let message = format!("{} is not used for host {name:?}: {cause}", own.secret);
        warn(conflicts, key, Problem::new("CertificateConflict", message));
    }
    chosen
}

/// Keeps other namespaces from replacing the default certificate on a host that it covers.
fn prefer_default<'a>(default: &'a Arc<Loaded>, sites: &Sites<'a>, chosen: &mut Chosen<'a>) {
    let is_foreign = |host: &str, site: &Site<'_>| {
        let found = chosen.get(host).or_else(|| chosen.get(wildcard_of(host)?.as_str()));
        found.is_some_and(|own| !site.is_owned_by(&own.secret))
    };
    let taken = sites.iter().filter(|&(host, site)| default.covers(host) && is_foreign(host, site));
    let restored = Vec::from_iter(taken.map(|(host, _)| (host, default)));
    chosen.extend(restored);
}

/// The hosts without a certificate that would fall to one which is not valid for them: that of a
/// wildcard several labels above, or of an Ingress without a host.
fn uncovered<'a>(hosts: impl Iterator<Item = &'a str>, chosen: &Chosen<'_>) -> Vec<String> {
    let wide = chosen.iter().filter(|(name, _)| is_wide(name));
    let wide: Chosen<'_> = wide.map(|(&name, &own)| (name.trim_start_matches('*'), own)).collect();
    if wide.is_empty() {
        return Vec::new();
    }
    let is_uncovered = |host: &&str| {
        let mut wider = host.match_indices('.').map(|(dot, _)| wide.get(&host[dot..]));
        wider.next().flatten().is_none()
            && !chosen.contains_key(*host)
            && wider.flatten().next().or(wide.get("")).is_some_and(|own| !own.covers(host))
    };
    hosts.filter(is_uncovered).map(str::to_owned).collect()
}

impl Entry {
    fn read(scope: Scope<'_>, tls: &Value, now: i64, warnings: &mut Vec<Problem>) -> Self {
        let name = tls["secretName"].as_str().filter(|name| !name.is_empty());
        let secret = name.map(|name| Key::new(Kind::Secret, &scope.key.namespace, name));
        let loaded = secret.map(|secret| Loaded::read(scope.reader, secret));
        let problem = match &loaded {
            Some(Err(error)) => {
                Some(error.clone().followed_by("clients get the default certificate"))
            }
            Some(Ok(own)) if own.certificate.not_after < now => {
                Some(invalid!("the certificate in {} has expired; renew it", own.secret))
            }
            _ => None,
        };
        warnings.extend(problem.map(|message| Problem::new("InvalidCertificate", message)));
        Self { hosts: tls["hosts"].texts(), loaded: loaded.and_then(Result::ok) }
    }
}

impl Loaded {
    fn read(reader: &Reader<'_>, secret: Key) -> ConfigResult<Arc<Self>> {
        Ok(Arc::new(Self { certificate: certificate(reader, &secret)?, secret }))
    }

    fn covers(&self, host: &str) -> bool {
        self.certificate.covers(host)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wider_pattern_does_not_keep_a_host_from_the_ca() {
        let certificate = Certificate::self_signed().unwrap();
        let own = Arc::new(Loaded { secret: Settings::key(), certificate });
        let hosts = ["", "a.test", "b.a.test", "c.b.a.test", "skiff-gateway.invalid"];
        for (patterns, expected) in
            [("a.test", ""), ("*.a.test", "c.b.a.test"), (",b.a.test", "a.test c.b.a.test")]
        {
            let chosen = Chosen::from_iter(patterns.split(',').map(|name| (name, &own)));
            assert_eq!(uncovered(hosts.into_iter(), &chosen).join(" "), expected, "{patterns}");
        }
    }
}
