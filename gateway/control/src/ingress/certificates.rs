//! Chooses the TLS certificate for each host of the Ingresses.
//!
//! As in ingress-nginx, the host of a rule gets the Secret of the `tls` entry that lists the host.
//! Otherwise, it gets the Secret of the first entry whose certificate is valid for the host. If
//! several Ingresses have a certificate for the host, the oldest Ingress wins.
//!
//! There are two more cases for an Ingress that does not use the defaults of ingress-nginx. Its
//! certificate is served even if it is not valid for the listed host. It is also served if the host
//! has no rule.
//!
//! Each host belongs to one namespace. Other namespaces cannot replace that namespace's certificate
//! for the host. The certificate of an account never serves the hosts of another namespace.

use std::collections::BTreeMap;
use std::sync::Arc;

use skiff_gateway_dataplane::table::{Certificate, ConfigResult, ServerTls, Within as _, invalid};

use super::sites::{
    Conflicts, IngressesByHost, Site, covering_wildcard, is_wildcard_or_empty, record_conflict,
};
use super::translate::IngressPlan;
use crate::kind::{Kind, ObjectKey};
use crate::memo::{ConfigUpdate, PerObjectConfigCache, Reader};
use crate::problem::Problem;
use crate::references::certificate_in_secret;
use crate::resources::ingress::TlsSpec;
use crate::settings::{IngressDefaults, Settings};
use crate::translation::{HostOwners, TranslationContext};

/// A certificate, together with the Secret that it came from.
pub(super) struct LoadedCertificate {
    secret: ObjectKey,
    certificate: Certificate,
}

/// An entry of an Ingress's `spec.tls`.
struct TlsEntry {
    hosts: Vec<String>,
    loaded: Option<Arc<LoadedCertificate>>,
}

/// The TLS settings of port 443 for all Ingresses. They are reused as long as the certificates do
/// not change, so that clients can resume their TLS sessions.
#[derive(Default)]
pub(super) struct IngressTls {
    /// The certificate that the setting `default-ssl-certificate` refers to.
    default: PerObjectConfigCache<ConfigResult<Arc<LoadedCertificate>>>,
    served: Vec<(String, Arc<LoadedCertificate>)>,
    /// The hosts that would inherit a wildcard or catch-all certificate that is not valid for them,
    /// or that belongs to another account. They have no certificate of their own. Instead, they
    /// get the default certificate or a certificate from the ingress CA.
    uncovered_hosts: Vec<String>,
    /// The fallback for hosts without a configured certificate. During a TLS handshake, this value
    /// selects the certificate that the ingress CA has issued for the requested host.
    issued: Option<Certificate>,
    server: Option<Arc<ServerTls>>,
}

type CertificatesByHost<'a> = BTreeMap<&'a str, &'a Arc<LoadedCertificate>>;

/// Reads an Ingress's `spec.tls`, and assigns the certificates to the hosts in `plan`. The plan
/// must already contain its hosts.
pub(super) fn read_tls_entries(
    scope: TranslationContext<'_>,
    tls: &[TlsSpec],
    plan: &mut IngressPlan,
    now: i64,
) {
    let is_nginx = plan.dialect == IngressDefaults::Nginx;
    let mut entries = Vec::from_iter(
        tls.iter().map(|tls| TlsEntry::from_spec(scope, tls, now, &mut plan.warnings)),
    );
    for entry in entries.iter_mut().filter(|entry| entry.hosts.is_empty() && !is_nginx) {
        let has_rules = plan.hosts.iter().any(|host| host.has_rule);
        let hosts = plan.hosts.iter().filter(|host| host.has_rule || !has_rules);
        entry.hosts.extend(hosts.map(|host| host.name.clone()));
    }
    for host in &mut plan.hosts {
        let listing_host = entries.iter().filter(|entry| entry.hosts.contains(&host.name));
        // Search the entries of `spec.tls` for a certificate that is valid for this host. Try the
        // entries that list the host first.
        let candidates = listing_host.clone().chain(&entries);
        let covering = candidates
            .flat_map(|entry| &entry.loaded)
            .find(|loaded| loaded.is_valid_for(&host.name));
        let first_listed = listing_host.clone().find_map(|entry| entry.loaded.as_ref());
        host.certificate = covering.or(first_listed.filter(|_| !is_nginx)).cloned();
        let is_listed = |name: String| entries.iter().any(|entry| entry.hosts.contains(&name));
        host.has_tls = match is_nginx {
            true => !entries.is_empty() && host.has_rule && !host.name.is_empty(),
            false => {
                listing_host.count() > 0 || covering_wildcard(&host.name).is_some_and(is_listed)
            }
        };
    }
    for TlsEntry { hosts, loaded } in entries {
        let Some(loaded) = loaded else { continue };
        for name in hosts {
            let is_alias = plan.hosts.iter().any(|host| host.aliases.contains(&name));
            let host = plan.hosts.iter().find(|host| host.name == name);
            let served = host.and_then(|host| host.certificate.as_ref()).unwrap_or(&loaded);
            if !name.is_empty() && !served.is_valid_for(&name) {
                let outcome = if is_nginx {
                    "get the default certificate instead"
                } else {
                    "will reject this certificate"
                };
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

impl IngressTls {
    pub(super) fn reload_default_and_issued_certificates(&mut self, pass: &mut ConfigUpdate<'_>) {
        self.issued = pass.objects.issued.listener_certificate().ok();
        self.default.update(pass, &[Kind::ConfigMap], &|reader, key, _| {
            let secret =
                reader.settings().referenced_object("default-ssl-certificate", Kind::Secret);
            let loaded =
                LoadedCertificate::from_secret(reader, secret.filter(|_| *key == Settings::key())?);
            Some(loaded.within("the setting default-ssl-certificate has no effect"))
        });
    }

    /// Chooses the certificates of all hosts, and returns the TLS settings of port 443. Returns
    /// `None` if the settings cannot be built.
    pub(super) fn assemble_server_tls(
        &mut self,
        plans: &[(&ObjectKey, &IngressPlan)],
        sites: &IngressesByHost<'_>,
        owners: &HostOwners,
        conflicts: &mut Conflicts,
    ) -> Option<Arc<ServerTls>> {
        let mut chosen = choose_certificates(plans, sites, conflicts);
        let is_foreign = |host: &str, loaded: &LoadedCertificate| {
            let owner = sites.get(host).map(Site::owner_ingress);
            owners.is_account(&loaded.secret)
                && owner.is_some_and(|owner| owners.are_kept_apart(&loaded.secret, owner))
        };
        let hosts = sites.iter().map(|(host, _)| host);
        let uncovered = find_hosts_inheriting_unusable_certificate(hosts, &chosen, &is_foreign);
        let mut fallback = self.issued.as_ref();
        match self.default.get(&Settings::key()) {
            Some(Ok(default)) => {
                restore_default_certificate(default, sites, &mut chosen);
                chosen.insert("", default);
                fallback = Some(&default.certificate);
            }
            Some(Err(error)) => {
                let problem = Problem::for_ignored_part("InvalidCertificate", error.clone());
                let members = sites.iter().flat_map(|(_, site)| &site.members);
                for member in members
                    .filter(|member| member.host.has_tls && member.host.certificate.is_none())
                {
                    record_conflict(conflicts, member.key, problem.clone());
                }
            }
            None => {}
        }
        let observed =
            self.served.iter().map(|(host, loaded)| (host.as_str(), Arc::as_ptr(loaded)));
        let desired = chosen.iter().map(|(&host, &loaded)| (host, Arc::as_ptr(loaded)));
        let is_current = desired.eq(observed);
        if self.server.is_none() || !is_current || self.uncovered_hosts != uncovered {
            self.uncovered_hosts = uncovered;
            self.served =
                chosen.iter().map(|(&host, &loaded)| (host.to_owned(), loaded.clone())).collect();
            // Add a fallback certificate under the empty host name, unless that name already has a
            // certificate. The empty name matches every host that has no entry of its own.
            let catch_all = (!chosen.contains_key("")).then(String::new);
            let fallback_hosts = self.uncovered_hosts.iter().cloned().chain(catch_all);
            let fallbacks = fallback_hosts.filter_map(|host| Some((host, fallback?.clone())));
            let served =
                self.served.iter().map(|(host, loaded)| (host.clone(), loaded.certificate.clone()));
            let server = ServerTls::new(served.chain(fallbacks).collect(), None);
            self.server = server
                .inspect_err(|error| {
                    tracing::error!(
                        error = error.message,
                        "cannot serve HTTPS for Ingresses, because the TLS settings cannot be built"
                    )
                })
                .ok();
        }
        self.server.clone()
    }

    /// Returns the hosts that get the fallback certificate instead of an inherited certificate.
    #[cfg(test)]
    pub(super) fn uncovered_hosts(&self) -> &[String] {
        &self.uncovered_hosts
    }

    /// Lists each host with the name of its certificate's Secret, as `HOST=SECRET`.
    #[cfg(test)]
    pub(super) fn describe_served_secrets(&self) -> String {
        let served =
            self.served.iter().map(|(host, loaded)| format!("{host}={}", loaded.secret.name));
        Vec::from_iter(served).join(" ")
    }
}

fn choose_certificates<'a>(
    plans: &[(&'a ObjectKey, &'a IngressPlan)],
    sites: &IngressesByHost<'a>,
    conflicts: &mut Conflicts,
) -> CertificatesByHost<'a> {
    // Collect the candidate certificates. Each tuple contains a host, an Ingress, the certificate
    // that this Ingress has for the host, and whether the Ingress has routes on the host.
    let mut offers: Vec<(&'a str, &'a ObjectKey, &'a Arc<LoadedCertificate>, bool)> = Vec::new();
    for (name, site) in sites.iter() {
        for member in &site.members {
            let certificate = member.host.certificate.as_ref();
            let usable =
                certificate.filter(|loaded| member.host.name == name || loaded.is_valid_for(name));
            offers.extend(usable.map(|loaded| (name, member.key, loaded, true)));
        }
    }
    for &(key, plan) in plans {
        offers.extend(
            plan.spare_certificates
                .iter()
                .map(|(name, loaded)| (name.as_str(), key, loaded, false)),
        );
    }
    let site_of =
        |name: &str| sites.get(name).or_else(|| sites.ingresses_of_covering_wildcard(name));
    let is_guest = |name: &str, key: &ObjectKey| {
        !name.is_empty()
            && site_of(name).is_some_and(|site| !site.host_belongs_to_namespace_of(key))
    };
    // Sort the candidate certificates, because the first candidate for a host wins. Wildcard hosts
    // come first. Next, prefer the namespace that the host belongs to, and then certificates that
    // are valid for their host.
    offers.sort_by_cached_key(|&(name, key, loaded, _)| {
        (!name.starts_with('*'), is_guest(name, key), !loaded.is_valid_for(name))
    });
    let mut chosen = CertificatesByHost::new();
    for (name, key, offered, has_routes) in offers {
        let owner = site_of(name).map(Site::owner_ingress);
        // Each host belongs to one namespace. A wildcard certificate from a different namespace may
        // already cover the host. Then only the host's own namespace may override that certificate.
        let wider =
            (owner.is_none() || is_guest(name, key)).then_some(name).and_then(covering_wildcard);
        let wider = wider.and_then(|wider| chosen.get(wider.as_str()).copied());
        let wider = wider.filter(|wider| wider.secret.namespace != key.namespace);
        let cause = match (chosen.get(name).copied().or(wider), owner) {
            (Some(first), _) if first.secret == offered.secret => continue,
            (Some(first), _) => format!("{} is already used for this host", first.secret),
            (None, Some(owner)) if is_guest(name, key) && !has_routes => {
                format!("the host belongs to the namespace of {owner}")
            }
            (None, _) => {
                chosen.insert(name, offered);
                continue;
            }
        };
        let message = format!("{} is not used for host {name:?}: {cause}", offered.secret);
        record_conflict(conflicts, key, Problem::new("CertificateConflict", message));
    }
    chosen
}

/// Each host belongs to one namespace. If the chosen certificate of a host comes from a different
/// namespace, this function replaces it with the default certificate. The default certificate must
/// be valid for the host, or nothing changes.
fn restore_default_certificate<'a>(
    default: &'a Arc<LoadedCertificate>,
    sites: &IngressesByHost<'a>,
    chosen: &mut CertificatesByHost<'a>,
) {
    let is_foreign = |host: &str, site: &Site<'_>| {
        let certificate =
            chosen.get(host).or_else(|| chosen.get(covering_wildcard(host)?.as_str()));
        certificate.is_some_and(|loaded| !site.host_belongs_to_namespace_of(&loaded.secret))
    };
    let taken =
        sites.iter().filter(|&(host, site)| default.is_valid_for(host) && is_foreign(host, site));
    let restored = Vec::from_iter(taken.map(|(host, _)| (host, default)));
    chosen.extend(restored);
}

/// Returns the hosts that would inherit a certificate that is not valid for them, or for which
/// `is_foreign` returns true.
///
/// A host without its own certificate inherits one from a wildcard, or from an Ingress without a
/// host. For example, `a.b.example.com` would inherit the certificate for `*.example.com`, which
/// does not cover it.
fn find_hosts_inheriting_unusable_certificate<'a>(
    hosts: impl Iterator<Item = &'a str>,
    chosen: &CertificatesByHost<'_>,
    is_foreign: &dyn Fn(&str, &LoadedCertificate) -> bool,
) -> Vec<String> {
    let wide = chosen.iter().filter(|(name, _)| is_wildcard_or_empty(name));
    let wide: CertificatesByHost<'_> =
        wide.map(|(&name, &loaded)| (name.trim_start_matches('*'), loaded)).collect();
    if wide.is_empty() {
        return Vec::new();
    }
    let is_uncovered = |host: &&str| {
        // The certificates of the host's parent domains, from the nearest domain to the farthest.
        let mut wider = host.match_indices('.').map(|(dot, _)| wide.get(&host[dot..]));
        if chosen.contains_key(*host) {
            return false;
        }
        if let Some(direct_wildcard) = wider.next().flatten() {
            return is_foreign(host, direct_wildcard);
        }
        let inherited = wider.flatten().next().or(wide.get(""));
        inherited.is_some_and(|loaded| !loaded.is_valid_for(host) || is_foreign(host, loaded))
    };
    hosts.filter(is_uncovered).map(str::to_owned).collect()
}

impl TlsEntry {
    fn from_spec(
        scope: TranslationContext<'_>,
        tls: &TlsSpec,
        now: i64,
        warnings: &mut Vec<Problem>,
    ) -> Self {
        let name = (!tls.secret_name.is_empty()).then_some(tls.secret_name.as_str());
        let secret = name.map(|name| ObjectKey::new(Kind::Secret, &scope.key.namespace, name));
        let loaded = secret.map(|secret| LoadedCertificate::from_secret(scope.reader, secret));
        let problem = match &loaded {
            Some(Err(error)) => {
                Some(error.clone().followed_by("clients get the default certificate"))
            }
            Some(Ok(loaded)) if loaded.certificate.not_after < now => {
                Some(invalid!("the certificate in {} has expired; renew it", loaded.secret))
            }
            _ => None,
        };
        warnings.extend(problem.map(|message| Problem::new("InvalidCertificate", message)));
        Self { hosts: tls.hosts.clone(), loaded: loaded.and_then(Result::ok) }
    }
}

impl LoadedCertificate {
    fn from_secret(reader: &Reader<'_>, secret: ObjectKey) -> ConfigResult<Arc<Self>> {
        Ok(Arc::new(Self { certificate: certificate_in_secret(reader, &secret)?, secret }))
    }

    fn is_valid_for(&self, host: &str) -> bool {
        self.certificate.covers(host)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wider_pattern_does_not_keep_a_host_from_the_ca() {
        let certificate = Certificate::self_signed().unwrap();
        let loaded = Arc::new(LoadedCertificate { secret: Settings::key(), certificate });
        let hosts = ["", "a.test", "b.a.test", "c.b.a.test", "skiff-gateway.invalid"];
        for (patterns, expected) in
            [("a.test", ""), ("*.a.test", "c.b.a.test"), (",b.a.test", "a.test c.b.a.test")]
        {
            let chosen =
                CertificatesByHost::from_iter(patterns.split(',').map(|name| (name, &loaded)));
            assert_eq!(
                find_hosts_inheriting_unusable_certificate(hosts.into_iter(), &chosen, &|_, _| {
                    false
                })
                .join(" "),
                expected,
                "{patterns}"
            );
        }
    }
}
