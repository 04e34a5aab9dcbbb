//! Explains which Services a host name can refer to in cluster DNS. `skiffctl trace` and
//! `skiffctl why connect` both resolve names with these rules.

/// One possible meaning of a host name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Meaning<'a> {
    /// The host name of one pod behind the Service, such as `db-0` in `db-0.db`.
    pub member: Option<&'a str>,
    /// The name of the Service.
    pub service: &'a str,
    /// The namespace of the Service.
    pub namespace: &'a str,
}

/// Returns the possible meanings of a host name. `labels` are the parts of the name between its
/// dots.
///
/// A short name such as `db` has a meaning only if `uses_search_domains` is true. The client's
/// resolver then completes the name, for example to `db.shop.svc.cluster.local`.
pub fn meanings_of<'a>(
    labels: &[&'a str],
    client_namespace: &'a str,
    uses_search_domains: bool,
) -> Vec<Meaning<'a>> {
    let meaning = |member, service, namespace| Meaning { member, service, namespace };
    match *labels {
        [service, namespace, "svc", "cluster", "local"] => vec![meaning(None, service, namespace)],
        [member, service, namespace, "svc", "cluster", "local"] => {
            vec![meaning(Some(member), service, namespace)]
        }
        _ if !uses_search_domains => Vec::new(),
        [service] => vec![meaning(None, service, client_namespace)],
        [first, second] => {
            vec![meaning(None, first, second), meaning(Some(first), second, client_namespace)]
        }
        [service, namespace, "svc"] => vec![meaning(None, service, namespace)],
        [member, service, namespace] | [member, service, namespace, "svc"] => {
            vec![meaning(Some(member), service, namespace)]
        }
        _ => Vec::new(),
    }
}
