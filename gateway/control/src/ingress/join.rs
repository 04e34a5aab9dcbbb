//! Combines all Ingresses that use one host into the routes of that host.
//!
//! Each host belongs to one namespace. If two Ingresses have the same path, an Ingress in that
//! namespace is preferred. If this does not decide the conflict, the older Ingress wins.
//!
//! Some settings of an Ingress apply to a whole host. They normally affect only the Ingresses in
//! the same namespace. The exceptions are the access restrictions and TLS settings of the host's
//! own namespace, which affect all namespaces.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use skiff_api::reasons;
use skiff_gateway_dataplane::table::{
    Filter, Listener, PathMatch, Policy, Route, Routes, Serves, StreamRoute, host_patterns,
};

use super::paths::{IngressPath, IngressPathKind, describe_host_and_path, match_by_path};
use super::sites::{
    Conflicts, IngressOnHost, IngressesByHost, Site, is_wildcard_or_empty, record_conflict,
};
use crate::kind::ObjectKey;
use crate::problem::{Effect, Problem};
use crate::settings::IngressDefaults;
use crate::translation::HostOwners;

/// One path of an Ingress that is served on a host. `route` starts as the path's own route, and
/// then gets the host-wide settings and any canary backend.
struct ServedPath<'a> {
    member: IngressOnHost<'a>,
    path: &'a IngressPath,
    route: Arc<Route>,
    /// Whether the route is only a fallback. This happens on a wildcard host or the empty host, if
    /// another namespace already serves the same path there. The route is then used only for more
    /// specific hosts that belong to its own namespace.
    is_reserve: bool,
}

/// Builds the routes of all hosts.
///
/// Each host gets at least one route, even if that route matches nothing. This keeps the host
/// reserved for the Ingresses if they share a port with Gateways.
pub(super) fn build_routes(
    sites: &IngressesByHost<'_>,
    owners: &HostOwners,
    conflicts: &mut Conflicts,
) -> Routes {
    let mut routes = Vec::new();
    let mut reserves = Vec::new();
    for (host, site) in sites.iter() {
        // Usually a host has only one simple Ingress, whose routes can be used unchanged. This
        // shortcut saves time, because this loop runs for all hosts whenever anything changes.
        if let [only] = &site.members[..]
            && only.host.is_final
        {
            routes.extend(only.host.paths.iter().map(|path| (host, path.route.clone())));
            continue;
        }
        let mut served = choose_served_paths(host, site, conflicts);
        apply_regex_to_all_paths(host, site, &mut served, conflicts);
        apply_host_wide_settings(host, site, &mut served);
        add_canary_backends_to_routes(host, site, &mut served, conflicts);
        if served.iter().all(|served| served.is_reserve) {
            let source = site.owner_ingress().to_route_source();
            let matches = vec![match_by_path(PathMatch::Exact(String::new()))];
            let route = Route { source, matches, single_label_wildcard: true, ..Route::default() };
            routes.push((host, Arc::new(route)));
        }
        for ServedPath { route, is_reserve, .. } in served {
            let list = if is_reserve { &mut reserves } else { &mut routes };
            list.push((host, route));
        }
    }
    let owned = sites
        .iter()
        .filter(|(_, site)| sites.has_wildcard_or_empty_host || site.has_other_namespaces());
    Routes::new(
        routes.iter().map(|(host, route)| (*host, route)),
        reserves.iter().map(|(host, route)| (*host, route)),
    )
    .owned(owned.map(|(host, site)| (host, site.namespaces())))
    .owned(reserve_hosts_of_gateways(sites, owners))
}

/// Finds the hosts that only Gateways serve, and whose requests would reach a wildcard or hostless
/// Ingress that must be kept apart from the host's owner. Returns each host with that owner.
fn reserve_hosts_of_gateways<'a>(
    sites: &IngressesByHost<'_>,
    owners: &'a HostOwners,
) -> Vec<(&'a str, Vec<Arc<str>>)> {
    let mut reserved = Vec::new();
    for (host, owner) in owners.by_host.iter().filter(|(host, _)| sites.get(host).is_none()) {
        let covering_sites = host_patterns(host).filter_map(|pattern| sites.get(pattern));
        let mut members = covering_sites.flat_map(|site| &site.members);
        if members.any(|member| owners.are_kept_apart(member.key, owner)) {
            reserved.push((host.as_str(), vec![owner.namespace.clone()]));
        }
    }
    reserved
}

/// Builds the listener for `ssl-passthrough` on a host, or returns `None` if the host has no
/// passthrough.
///
/// Passthrough affects the whole host. So only the oldest Ingress in the host's own namespace can
/// turn it on. It stays off if another Ingress in that namespace restricts access on the host.
pub(super) fn passthrough_listener(
    host: &str,
    site: &Site<'_>,
    conflicts: &mut Conflicts,
) -> Option<Listener> {
    let mut listener = None;
    for member in site.members.iter().filter(|member| member.plan.passes_tls) {
        let may_pass = member.key == site.owner_ingress() && !is_wildcard_or_empty(host);
        let mut siblings =
            site.members.iter().filter(|other| site.host_belongs_to_namespace_of(other.key));
        if may_pass
            && let Some(other) =
                siblings.find(|sibling| !sibling.plan.passes_tls && has_access_rule(sibling))
        {
            let message = format!(
                "ssl-passthrough is turned off for {host}: it would bypass the access rules of \
                 {}; move that Ingress to another host",
                other.key
            );
            record_conflict(
                conflicts,
                member.key,
                Problem::causing_rejected_requests(reasons::ANNOTATION_IGNORED, message),
            );
            continue;
        }
        for path in member.host.paths.iter().filter(|path| !path.route.backends.is_empty()) {
            if !may_pass || path.text != "/" {
                let message = format!(
                    "ssl-passthrough has no effect on {}: it needs the path / and a host \
                     without a wildcard that no older Ingress uses",
                    describe_host_and_path(host, &path.text)
                );
                record_conflict(
                    conflicts,
                    member.key,
                    Problem::for_ignored_part(reasons::ANNOTATION_IGNORED, message),
                );
                continue;
            }
            let mut backends = path.route.backends.clone();
            for upstream in backends.iter_mut().flat_map(|backend| &mut backend.upstream) {
                upstream.tls = None;
            }
            let route = Arc::new(StreamRoute {
                source: member.key.to_route_source(),
                backends,
                policies: Vec::new(),
            });
            listener.get_or_insert(Listener {
                name: member.key.to_string(),
                hostname: host.to_owned(),
                tls: None,
                serves: Serves::Streams(vec![(String::new(), route)]),
                policies: Vec::new(),
            });
        }
    }
    for other in site.members.iter().filter(|other| listener.is_some() && !other.plan.passes_tls) {
        let message = format!(
            "HTTPS requests for {host} bypass this Ingress, because {} has ssl-passthrough",
            site.owner_ingress()
        );
        record_conflict(conflicts, other.key, Problem::new(reasons::PATH_CONFLICT, message));
    }
    listener
}

/// Returns whether an Ingress restricts access to its host for HTTPS requests. If it does,
/// `ssl-passthrough` is turned off for the host, because it would bypass the restriction.
///
/// Paths for ACME challenges do not count. At each certificate renewal, cert-manager creates a
/// temporary Ingress with a list of allowed IP addresses. That Ingress must not turn the
/// passthrough off.
fn has_access_rule(IngressOnHost { plan, host, .. }: &IngressOnHost<'_>) -> bool {
    let is_protected = |path: &IngressPath| {
        !matches!(path.role, IngressPathKind::Implied | IngressPathKind::Broken)
            && !path.text.starts_with("/.well-known/acme-challenge")
            && path.route.is_guarded()
    };
    let protects_host = plan.host_policies.iter().any(|(_, policy)| is_access_rule(policy));
    plan.canary.is_none() && host.has_rule && (protects_host || host.paths.iter().any(is_protected))
}

fn is_access_rule(policy: &Arc<Policy>) -> bool {
    Route { policies: vec![policy.clone()], ..Route::default() }.is_guarded()
}

/// Chooses which paths are served on a host. Leaves out duplicate paths. Also leaves out a default
/// backend if its namespace does not own the host.
fn choose_served_paths<'a>(
    host: &str,
    site: &Site<'a>,
    conflicts: &mut Conflicts,
) -> Vec<ServedPath<'a>> {
    let main_ingresses = site.members.iter().copied().filter(|member| member.plan.canary.is_none());
    let is_shared =
        main_ingresses.clone().any(|member| !site.host_belongs_to_namespace_of(member.key));
    let mut paths = Vec::from_iter(
        main_ingresses.flat_map(|member| member.host.paths.iter().map(move |path| (member, path))),
    );
    paths.retain(|(_, path)| is_shared || path.role != IngressPathKind::Broken);
    let is_guest = |key: &ObjectKey| !host.is_empty() && !site.host_belongs_to_namespace_of(key);
    paths.sort_by_key(|(member, path)| {
        (path.role == IngressPathKind::Implied, is_guest(member.key), member.age_rank)
    });

    let mut taken: HashMap<&str, Vec<(&ObjectKey, &IngressPath)>> = HashMap::new();
    let mut served = Vec::with_capacity(paths.len());
    let mut seen = HashSet::new();
    for (member, path) in paths {
        let may_reserve = is_wildcard_or_empty(host)
            && seen.insert((
                &member.key.namespace,
                &path.text,
                path.role == IngressPathKind::Exact,
            ));
        let similar = taken.entry(path.text.trim_end_matches(['/', '*'])).or_default();
        let (effect, cause) = if path.text.is_empty() && is_guest(member.key) {
            let cause = "is not served: the host belongs to the namespace of";
            (Effect::Ignored, format!("{cause} {}", site.owner_ingress()))
        } else if let Some((older, _)) =
            similar.iter().find(|old| paths_conflict(**old, (member.key, path)))
        {
            if *older == member.key {
                continue;
            }
            match is_guest(member.key) && !is_guest(older) {
                true => (
                    Effect::Differs,
                    format!("is served by {older}, whose namespace owns the host"),
                ),
                // ingress-nginx also prefers the older Ingress, so report this conflict only as
                // information (`Effect::Note`). `check::routing` finds the cases in which Skiff and
                // ingress-nginx route a request differently.
                false => (
                    Effect::Note,
                    format!("is served by the older {older} instead of this Ingress"),
                ),
            }
        } else {
            similar.push((member.key, path));
            served.push(ServedPath { member, path, route: path.route.clone(), is_reserve: false });
            continue;
        };
        if may_reserve {
            served.push(ServedPath { member, path, route: path.route.clone(), is_reserve: true });
        }
        if path.role != IngressPathKind::Implied {
            let message = format!("{} {cause}", describe_host_and_path(host, &path.text));
            record_conflict(
                conflicts,
                member.key,
                Problem { effect, ..Problem::new(reasons::PATH_CONFLICT, message) },
            );
        }
    }
    served
}

/// Returns whether two Ingress paths conflict. The caller passes only paths that are equal except
/// for a final `/` or `*`, such as `/a` and `/a/`.
///
/// In one namespace, `/a` and `/a/` are separate paths. In different namespaces they usually
/// conflict, so that one namespace cannot take over the path of another.
fn paths_conflict(
    (old_key, old): (&ObjectKey, &IngressPath),
    (key, new): (&ObjectKey, &IngressPath),
) -> bool {
    let is_same = old.text == new.text;
    match (old.role, new.role) {
        (_, IngressPathKind::Implied | IngressPathKind::Default)
        | (IngressPathKind::Default, _)
        | (IngressPathKind::Exact, IngressPathKind::Exact) => is_same,
        (IngressPathKind::Exact, _) | (_, IngressPathKind::Exact) => false,
        _ => is_same || old_key.namespace != key.namespace,
    }
}

/// In ingress-nginx, one Ingress with `use-regex` or `rewrite-target` turns all paths of its host
/// into regular expressions. This function does the same within a namespace, for the Ingresses that
/// use the defaults of ingress-nginx.
///
/// It also warns about paths that look like regular expressions but are matched as plain text.
fn apply_regex_to_all_paths(
    host: &str,
    site: &Site<'_>,
    served: &mut [ServedPath<'_>],
    conflicts: &mut Conflicts,
) {
    let is_nginx = |member: &IngressOnHost<'_>| member.plan.dialect == IngressDefaults::Nginx;
    let regex_members =
        site.members.iter().filter(|member| is_nginx(member) && member.host.uses_regex);
    let regex_namespaces: HashSet<_> = regex_members.map(|member| &member.key.namespace).collect();
    for ServedPath { member, path, route, .. } in served.iter_mut() {
        if is_nginx(member) && regex_namespaces.contains(&member.key.namespace) {
            *route = path.route_for_regex_host().clone();
        } else if path.is_regex_matched_literally() {
            let message = format!(
                "{} looks like a regular expression; a regular expression needs the annotation \
                 use-regex and the pathType ImplementationSpecific",
                describe_host_and_path(host, &path.text)
            );
            record_conflict(conflicts, member.key, Problem::new("InvalidPath", message));
        }
    }
    if !regex_namespaces.is_empty() && site.members.iter().all(is_nginx) {
        // Sort regular expressions of the same length in the order that ingress-nginx uses.
        served.sort_by_key(|&ServedPath { path, .. }| {
            (path.role == IngressPathKind::Exact, Reverse(&path.text))
        });
    }
}

/// Adds the policies that apply to the whole host to each route. Also adds the redirect to HTTPS if
/// another Ingress enables TLS for the host.
fn apply_host_wide_settings(host: &str, site: &Site<'_>, served: &mut [ServedPath<'_>]) {
    let mut namespaces_with_tls = HashSet::<&Arc<str>>::new();
    let mut policies = BTreeMap::new();
    for member in &site.members {
        namespaces_with_tls.extend(member.host.has_tls.then_some(&member.key.namespace));
        for (policy_key, policy) in &member.plan.host_policies {
            policies.entry((&member.key.namespace, policy_key)).or_insert(policy);
        }
    }
    for ServedPath { member, route, path, .. } in served {
        // A route also gets the host-wide settings of the namespace that owns the host. Rules
        // without a host use the empty host, which belongs to no namespace. On that host, only the
        // route's own namespace counts.
        let owner = if host.is_empty() { member.key } else { site.owner_ingress() };
        let relevant_namespaces = [&owner.namespace, &member.key.namespace];
        for (&(namespace, policy_key), &policy) in &policies {
            let has_policy = *namespace == member.key.namespace
                && member.plan.host_policies.iter().any(|(member_key, _)| member_key == policy_key);
            if relevant_namespaces.contains(&namespace) && !has_policy && member.host.has_rule {
                Arc::make_mut(route).policies.insert(0, policy.clone());
            }
        }
        super::mutual_tls::exempt_acme_challenge(&path.text, route);
        let has_tls =
            relevant_namespaces.iter().any(|namespace| namespaces_with_tls.contains(namespace));
        if has_tls
            && member.plan.redirects_if_host_has_tls
            && !member.host.has_tls
            && !path.allows_plain_http
        {
            Arc::make_mut(route).filters.insert(0, Filter::RequireHttps);
        }
    }
}

fn add_canary_backends_to_routes(
    host: &str,
    site: &Site<'_>,
    served: &mut [ServedPath<'_>],
    conflicts: &mut Conflicts,
) {
    for member in &site.members {
        let Some(canary) = &member.plan.canary else { continue };
        for path in member.host.paths.iter().filter(|path| !path.route.backends.is_empty()) {
            // A canary Ingress takes a share of the requests of a normal ("main") Ingress with the
            // same host and path. Look for the main Ingress only in the canary's namespace, so that
            // a canary cannot take the traffic of other namespaces.
            let main = served.iter_mut().find(|main| {
                main.member.key.namespace == member.key.namespace
                    && !main.route.backends.is_empty()
                    && paths_conflict((member.key, main.path), (member.key, path))
            });
            let place = describe_host_and_path(host, &path.text);
            let message = match main {
                Some(main) if main.route.backends.len() == 1 => {
                    if check_canary_annotations(main.member, *member, conflicts)
                        && check_canary_policies(&main.route, &path.route, member.key, conflicts)
                    {
                        canary.add_canary_backend_to_route(
                            Arc::make_mut(&mut main.route),
                            &path.route,
                        );
                    }
                    continue;
                }
                Some(_) => {
                    format!("this canary is ignored, because {place} already has an older canary")
                }
                None => format!(
                    "no Ingress of this namespace serves {place}, so this canary is ignored; \
                     create the main Ingress"
                ),
            };
            record_conflict(
                conflicts,
                member.key,
                Problem::for_ignored_part("CanaryIgnored", message),
            );
        }
    }
}

/// A canary's requests pass only the access rules of its main Ingress. Returns whether `main` has
/// all access annotations of `canary`, and adds a warning if it does not.
fn check_canary_annotations(
    main: IngressOnHost<'_>,
    canary: IngressOnHost<'_>,
    conflicts: &mut Conflicts,
) -> bool {
    let mut required = canary.plan.access_annotations.iter();
    let Some((name, _)) = required.find(|entry| !main.plan.access_annotations.contains(entry))
    else {
        return true;
    };
    let message = format!(
        "Skiff cannot enforce {name} on a canary, so the canary is turned off; give {} the same \
         annotation and value, or remove the annotation",
        main.key
    );
    let problem = Problem::causing_rejected_requests(reasons::INVALID_ANNOTATION, message);
    record_conflict(conflicts, canary.key, problem);
    false
}

/// Returns whether the route `main` has all access rules of the route `canary`. Adds a warning for
/// each policy of the canary that `main` lacks.
fn check_canary_policies(
    main: &Route,
    canary: &Route,
    key: &ObjectKey,
    conflicts: &mut Conflicts,
) -> bool {
    let is_missing =
        |policy: &&Arc<Policy>| main.policies.iter().all(|other| other.name != policy.name);
    let mut missing = canary.policies.iter().filter(is_missing);
    for policy in missing.clone() {
        let outcome = if is_access_rule(policy) { ", so the canary is turned off" } else { "" };
        let effect = if is_access_rule(policy) { Effect::Closed } else { Effect::Ignored };
        let message = format!(
            "{} has no effect on a canary{outcome}; add the main Ingress to the policy's \
             targetRefs",
            policy.name
        );
        record_conflict(
            conflicts,
            key,
            Problem { effect, ..Problem::new(reasons::ANNOTATION_IGNORED, message) },
        );
    }
    !missing.any(is_access_rule)
}
