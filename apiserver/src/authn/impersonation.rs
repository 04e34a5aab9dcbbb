//! Impersonation (`kubectl --as`) lets a user act as another user. The real user needs the
//! permission `impersonate` for each user name, group, UID and extra value in the request's
//! headers.
//!
//! An empty `Impersonate-User` header is rejected, so that a proxy does not act with its own
//! permissions by mistake.

use http::HeaderMap;

use crate::authz::{Attributes, Authorizer};
use crate::error::ApiError;
use crate::request::user::{ANONYMOUS, AUTHENTICATED, UNAUTHENTICATED, UserInfo};

const USER_HEADER: &str = "impersonate-user";
const GROUP_HEADER: &str = "impersonate-group";
const UID_HEADER: &str = "impersonate-uid";
const EXTRA_HEADER_PREFIX: &str = "impersonate-extra-";

/// A permission that is needed to impersonate one user name, group, UID or extra value.
#[derive(Debug, PartialEq, Eq)]
struct Permission {
    group: &'static str,
    resource: &'static str,
    subresource: String,
    namespace: String,
    name: String,
}

/// Returns the user that the request's headers impersonate, or `user` if there are no impersonation
/// headers. Fails if `user` lacks a necessary permission.
pub(crate) async fn impersonate(
    authorizer: &Authorizer,
    user: UserInfo,
    headers: &HeaderMap,
) -> Result<UserInfo, ApiError> {
    let Some((impersonated, permissions)) = plan_impersonation(headers)? else { return Ok(user) };
    for permission in permissions {
        let attributes = Attributes {
            user: &user,
            verb: "impersonate",
            group: permission.group,
            version: "v1",
            resource: permission.resource,
            subresource: &permission.subresource,
            namespace: &permission.namespace,
            name: &permission.name,
            node: "",
            path: "",
            resource_request: true,
        };
        authorizer.require(&attributes).await?;
    }
    Ok(impersonated)
}

/// Reads the impersonation headers. Returns the impersonated user and the permissions that the real
/// user needs. Returns `None` if the request impersonates nobody.
fn plan_impersonation(
    headers: &HeaderMap,
) -> Result<Option<(UserInfo, Vec<Permission>)>, ApiError> {
    let text = |value: &http::HeaderValue| {
        str::from_utf8(value.as_bytes())
            .map(str::to_owned)
            .map_err(|_| ApiError::bad_request("impersonation headers must be valid UTF-8 text"))
    };
    let mut user = UserInfo::default();
    let mut permissions = Vec::new();
    let mut require = |group, resource, subresource: &str, namespace: &str, name: &str| {
        permissions.push(Permission {
            group,
            resource,
            subresource: subresource.to_owned(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        });
    };

    if let Some(name) = headers.get(USER_HEADER) {
        user.name = text(name)?;
        match parse_service_account_user(&user.name) {
            Some((namespace, name)) => require("", "serviceaccounts", "", namespace, name),
            None => require("", "users", "", "", &user.name),
        }
    }
    for group in headers.get_all(GROUP_HEADER) {
        let group = text(group)?;
        require("", "groups", "", "", &group);
        user.groups.push(group);
    }
    if let Some(uid) = headers.get(UID_HEADER).filter(|uid| !uid.is_empty()) {
        user.uid = text(uid)?;
        require("authentication.k8s.io", "uids", "", "", &user.uid);
    }
    for (key, value) in headers {
        if let Some(key) = key.as_str().strip_prefix(EXTRA_HEADER_PREFIX) {
            let key = percent_encoding::percent_decode_str(key).decode_utf8_lossy().into_owned();
            let value = text(value)?;
            require("authentication.k8s.io", "userextras", &key, "", &value);
            user.extra.entry(key).or_default().push(value);
        }
    }

    if permissions.is_empty() {
        return Ok(None);
    }
    if user.name.is_empty() {
        return Err(ApiError::bad_request(
            "groups, uid and extra can only be impersonated together with a user",
        ));
    }
    if user.groups.is_empty()
        && let Some((namespace, name)) = parse_service_account_user(&user.name)
    {
        user.groups = super::service_account_user(namespace, name, "").groups;
    }
    let implicit_group = if user.name == ANONYMOUS { UNAUTHENTICATED } else { AUTHENTICATED };
    if !user.in_group(implicit_group) && !user.in_group(UNAUTHENTICATED) {
        user.groups.push(implicit_group.to_owned());
    }
    Ok(Some((user, permissions)))
}

/// Returns the namespace and the name in a user name of the form
/// `system:serviceaccount:NAMESPACE:NAME`.
fn parse_service_account_user(user: &str) -> Option<(&str, &str)> {
    let (namespace, name) = user.strip_prefix("system:serviceaccount:")?.split_once(':')?;
    (!namespace.is_empty() && !name.is_empty() && !name.contains(':')).then_some((namespace, name))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        let mut map = HeaderMap::new();
        for (key, value) in pairs {
            map.append(*key, value.as_bytes().try_into().unwrap());
        }
        map
    }

    #[test]
    fn every_value_needs_a_permission() {
        assert_eq!(plan_impersonation(&headers(&[])).unwrap(), None);
        let all = headers(&[
            (USER_HEADER, "jane"),
            (GROUP_HEADER, "dev"),
            (GROUP_HEADER, "ops"),
            (UID_HEADER, "7"),
            ("impersonate-extra-scopes", "view"),
        ]);
        let (user, permissions) = plan_impersonation(&all).unwrap().unwrap();
        assert_eq!(user.name, "jane");
        assert_eq!(user.groups, ["dev", "ops", AUTHENTICATED]);
        let resources: Vec<_> = permissions.iter().map(|permission| permission.resource).collect();
        assert_eq!(resources, ["users", "groups", "groups", "uids", "userextras"]);
        assert_eq!(permissions[4].subresource, "scopes");
    }

    #[test]
    fn service_accounts_get_their_groups() {
        let (user, permissions) =
            plan_impersonation(&headers(&[(USER_HEADER, "system:serviceaccount:a:b")]))
                .unwrap()
                .unwrap();
        assert_eq!(user.groups[1], "system:serviceaccounts:a");
        assert_eq!(
            (permissions[0].resource, permissions[0].namespace.as_str()),
            ("serviceaccounts", "a")
        );
        let (user, _) = plan_impersonation(&headers(&[(USER_HEADER, ANONYMOUS)])).unwrap().unwrap();
        assert_eq!(user.groups, [UNAUTHENTICATED]);
        let guest =
            headers(&[(USER_HEADER, "zoë"), (GROUP_HEADER, UNAUTHENTICATED), (UID_HEADER, "")]);
        let (user, permissions) = plan_impersonation(&guest).unwrap().unwrap();
        assert_eq!((user, permissions.len()), (UserInfo::new("zoë", [UNAUTHENTICATED]), 2));
    }

    #[test]
    fn a_group_without_a_user_is_refused() {
        assert!(plan_impersonation(&headers(&[(GROUP_HEADER, "system:masters")])).is_err());
    }
}
