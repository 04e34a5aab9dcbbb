//! Joins the Ingresses of one host into its routes.
//!
//! Of two Ingresses with the same path the owner's wins, and then the older. Settings for a whole
//! host reach the Ingresses of their own namespace; only the owner's guards and TLS reach all.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use skiff_api::reasons;
use skiff_gateway::table::{
    Filter, Listener, PathMatch, Policy, Route, Routes, Serves, StreamRoute,
};

use super::paths::{Path, Role, by_path, describe};
use super::sites::{Conflicts, Member, Site, Sites, is_wide, warn};
use crate::kind::Key;
use crate::problem::{Effect, Problem};
use crate::settings::Dialect;

/// A path that is served, with the route that it has on this host.
struct Served<'a> {
    member: Member<'a>,
    path: &'a Path,
    route: Arc<Route>,
    /// Another namespace has the path on this wide host. It still serves its namespace's hosts.
    is_reserve: bool,
}

/// The routes of all hosts. Each has at least one, so that it is known on a shared port.
pub(super) fn routes(sites: &Sites<'_>, conflicts: &mut Conflicts) -> Routes {
    let mut routes = Vec::new();
    let mut reserves = Vec::new();
    for (host, site) in sites.iter() {
        // Every change joins all hosts anew, so the usual one has to be cheap.
        if let [only] = &site.members[..]
            && only.host.is_final
        {
            routes.extend(only.host.paths.iter().map(|path| (host, path.route.clone())));
            continue;
        }
        let mut served = choose(host, site, conflicts);
        spread_regex(host, site, &mut served, conflicts);
        spread_guards(host, site, &mut served);
        add_canaries(host, site, &mut served, conflicts);
        if served.iter().all(|served| served.is_reserve) {
            let source = site.owner().source();
            let matches = vec![by_path(PathMatch::Exact(String::new()))];
            let route = Route { source, matches, single_label_wildcard: true, ..Route::default() };
            routes.push((host, Arc::new(route)));
        }
        for Served { route, is_reserve, .. } in served {
            let list = if is_reserve { &mut reserves } else { &mut routes };
            list.push((host, route));
        }
    }
    let owned = sites.iter().filter(|(_, site)| sites.has_wide || site.has_guests());
    Routes::with_reserves(
        routes.iter().map(|(host, route)| (*host, route)),
        reserves.iter().map(|(host, route)| (*host, route)),
    )
    .owned(owned.map(|(host, site)| (host, site.namespaces())))
}

/// The listener of `ssl-passthrough`. It takes a whole host, so only the host's oldest
/// Ingress can ask for it, and only while its namespace has no guard there.
pub(super) fn passthrough(
    host: &str,
    site: &Site<'_>,
    conflicts: &mut Conflicts,
) -> Option<Listener> {
    let mut listener = None;
    for member in site.members.iter().filter(|member| member.plan.passes_tls) {
        let may_pass = member.key == site.owner() && !is_wide(host);
        let mut siblings = site.members.iter().filter(|other| site.is_owned_by(other.key));
        if may_pass && let Some(other) = siblings.find(|it| !it.plan.passes_tls && has_guard(it)) {
            let message = format!(
                "ssl-passthrough is turned off for {host}: it would bypass the guard of {}; give that another host",
                other.key
            );
            warn(conflicts, member.key, Problem::closed(reasons::ANNOTATION_IGNORED, message));
            continue;
        }
        for path in member.host.paths.iter().filter(|path| !path.route.backends.is_empty()) {
            if !may_pass || path.text != "/" {
                let message = format!(
                    "ssl-passthrough has no effect on {}: it needs the path / of an exact host that no older Ingress has",
                    describe(host, &path.text)
                );
                warn(conflicts, member.key, Problem::ignored(reasons::ANNOTATION_IGNORED, message));
                continue;
            }
            let mut backends = path.route.backends.clone();
            for upstream in backends.iter_mut().flat_map(|backend| &mut backend.upstream) {
                upstream.tls = None;
            }
            let route = Arc::new(StreamRoute { source: member.key.source(), backends });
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
        let message =
            format!("HTTPS for {host} bypasses this Ingress: {} has ssl-passthrough", site.owner());
        warn(conflicts, other.key, Problem::new(reasons::PATH_CONFLICT, message));
    }
    listener
}

/// Tests whether an Ingress guards HTTPS requests for its host. cert-manager's Ingress for a
/// challenge has an address list, but must not disturb the host at each renewal.
fn has_guard(Member { plan, host, .. }: &Member<'_>) -> bool {
    let counts = |path: &Path| {
        !matches!(path.role, Role::Implied | Role::Broken)
            && !path.text.starts_with("/.well-known/acme-challenge")
            && path.route.is_guarded()
    };
    let guards_host = plan.host_policies.iter().any(|(_, policy)| is_guard(policy));
    plan.canary.is_none() && host.has_rule && (guards_host || host.paths.iter().any(counts))
}

fn is_guard(policy: &Arc<Policy>) -> bool {
    Route { policies: vec![policy.clone()], ..Route::default() }.is_guarded()
}

/// Leaves out duplicates, and the fallbacks of other namespaces than the owner.
fn choose<'a>(host: &str, site: &Site<'a>, conflicts: &mut Conflicts) -> Vec<Served<'a>> {
    let mains = site.members.iter().copied().filter(|member| member.plan.canary.is_none());
    let is_shared = mains.clone().any(|member| !site.is_owned_by(member.key));
    let mut paths = Vec::from_iter(
        mains.flat_map(|member| member.host.paths.iter().map(move |path| (member, path))),
    );
    paths.retain(|(_, path)| is_shared || path.role != Role::Broken);
    let is_guest = |key: &Key| !host.is_empty() && !site.is_owned_by(key);
    paths.sort_by_key(|(one, path)| (path.role == Role::Implied, is_guest(one.key), one.rank));

    let mut taken: HashMap<&str, Vec<(&Key, &Path)>> = HashMap::new();
    let mut served = Vec::with_capacity(paths.len());
    let mut seen = HashSet::new();
    for (member, path) in paths {
        let may_reserve = is_wide(host)
            && seen.insert((&member.key.namespace, &path.text, path.role == Role::Exact));
        let similar = taken.entry(path.text.trim_end_matches(['/', '*'])).or_default();
        let (effect, cause) = if path.text.is_empty() && is_guest(member.key) {
            let cause = "is not served: the host belongs to the namespace of";
            (Effect::Ignored, format!("{cause} {}", site.owner()))
        } else if let Some((older, _)) =
            similar.iter().find(|old| collide(**old, (member.key, path)))
        {
            if *older == member.key {
                continue;
            }
            match is_guest(member.key) && !is_guest(older) {
                true => (
                    Effect::Differs,
                    format!("is served by {older}, whose namespace owns the host"),
                ),
                // ingress-nginx does the same; `check::routing` finds the exceptions.
                false => (Effect::Note, format!("is served by the older {older}")),
            }
        } else {
            similar.push((member.key, path));
            served.push(Served { member, path, route: path.route.clone(), is_reserve: false });
            continue;
        };
        if may_reserve {
            served.push(Served { member, path, route: path.route.clone(), is_reserve: true });
        }
        if path.role != Role::Implied {
            let message = format!("{} {cause}", describe(host, &path.text));
            warn(
                conflicts,
                member.key,
                Problem { effect, ..Problem::new(reasons::PATH_CONFLICT, message) },
            );
        }
    }
    served
}

/// Compares paths that differ at most in a final `/` or `*`. That is enough for another
/// path within a namespace, but not for taking one from another namespace.
fn collide((old_key, old): (&Key, &Path), (key, new): (&Key, &Path)) -> bool {
    let is_same = old.text == new.text;
    match (old.role, new.role) {
        (_, Role::Implied | Role::Default) | (Role::Default, _) | (Role::Exact, Role::Exact) => {
            is_same
        }
        (Role::Exact, _) | (_, Role::Exact) => false,
        _ => is_same || old_key.namespace != key.namespace,
    }
}

/// In ingress-nginx, one expression or rewrite makes all paths of its host expressions.
fn spread_regex(host: &str, site: &Site<'_>, served: &mut [Served<'_>], conflicts: &mut Conflicts) {
    let is_nginx = |member: &Member<'_>| member.plan.dialect == Dialect::Nginx;
    let users = site.members.iter().filter(|member| is_nginx(member) && member.host.uses_regex);
    let users: HashSet<_> = users.map(|member| &member.key.namespace).collect();
    for Served { member, path, route, .. } in served.iter_mut() {
        if is_nginx(member) && users.contains(&member.key.namespace) {
            *route = path.as_regex().clone();
        } else if path.lacks_regex() {
            let message = format!(
                "{} looks like a regular expression; that needs use-regex and the pathType ImplementationSpecific",
                describe(host, &path.text)
            );
            warn(conflicts, member.key, Problem::new("InvalidPath", message));
        }
    }
    if !users.is_empty() && site.members.iter().all(is_nginx) {
        // Its order for expressions of the same length.
        served.sort_by_key(|&Served { path, .. }| (path.role == Role::Exact, Reverse(&path.text)));
    }
}

/// Adds the policies for the whole host, and the redirect for another Ingress's certificate.
fn spread_guards(host: &str, site: &Site<'_>, served: &mut [Served<'_>]) {
    let mut secure = HashSet::<&Arc<str>>::new();
    let mut policies = BTreeMap::new();
    for member in &site.members {
        secure.extend(member.host.has_tls.then_some(&member.key.namespace));
        for (meaning, policy) in &member.plan.host_policies {
            policies.entry((&member.key.namespace, meaning)).or_insert(policy);
        }
    }
    for Served { member, route, path, .. } in served {
        // Nobody owns the rules without a host.
        let owner = if host.is_empty() { member.key } else { site.owner() };
        let heeded = [&owner.namespace, &member.key.namespace];
        for (&(namespace, meaning), &policy) in &policies {
            let has_it = *namespace == member.key.namespace
                && member.plan.host_policies.iter().any(|(own, _)| own == meaning);
            if heeded.contains(&namespace) && !has_it && member.host.has_rule {
                Arc::make_mut(route).policies.insert(0, policy.clone());
            }
        }
        super::mutual_tls::open_challenge(&path.text, route);
        let has_tls = heeded.iter().any(|namespace| secure.contains(namespace));
        if has_tls && member.plan.follows_tls && !member.host.has_tls && !path.is_plain {
            Arc::make_mut(route).filters.insert(0, Filter::RequireHttps);
        }
    }
}

fn add_canaries(host: &str, site: &Site<'_>, served: &mut [Served<'_>], conflicts: &mut Conflicts) {
    for member in &site.members {
        let Some(canary) = &member.plan.canary else { continue };
        for path in member.host.paths.iter().filter(|path| !path.route.backends.is_empty()) {
            // From another namespace, a canary could take anybody's traffic.
            let main = served.iter_mut().find(|main| {
                main.member.key.namespace == member.key.namespace
                    && !main.route.backends.is_empty()
                    && collide((member.key, main.path), (member.key, path))
            });
            let place = describe(host, &path.text);
            let message = match main {
                Some(main) if main.route.backends.len() == 1 => {
                    if covers_canary(&main.route, &path.route, member.key, conflicts) {
                        canary.add_to(Arc::make_mut(&mut main.route), &path.route);
                    }
                    continue;
                }
                Some(_) => format!("{place} has an older canary"),
                None => format!("no Ingress of this namespace serves {place}; create the main one"),
            };
            warn(conflicts, member.key, Problem::ignored("CanaryIgnored", message));
        }
    }
}

/// Tests whether `main` has all guards of a canary, and warns of each policy that it lacks.
fn covers_canary(main: &Route, canary: &Route, key: &Key, conflicts: &mut Conflicts) -> bool {
    let is_missing = |own: &&Arc<Policy>| main.policies.iter().all(|other| other.name != own.name);
    let mut missing = canary.policies.iter().filter(is_missing);
    for policy in missing.clone() {
        let outcome = if is_guard(policy) { ", so the canary is turned off" } else { "" };
        let effect = if is_guard(policy) { Effect::Closed } else { Effect::Ignored };
        let message = format!(
            "{} has no effect on a canary{outcome}; let it target the main Ingress",
            policy.name
        );
        warn(
            conflicts,
            key,
            Problem { effect, ..Problem::new(reasons::ANNOTATION_IGNORED, message) },
        );
    }
    !missing.any(is_guard)
}
