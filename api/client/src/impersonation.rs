//! Builds the headers with which a client acts as another user, as with `kubectl --as`.
//!
//! The library `kube` can build these headers too, but it accepts only ASCII text. Kubernetes also
//! allows names such as `zoë`.

use http::{HeaderName, HeaderValue};
use kube::config::AuthInfo;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

/// Removes the impersonation settings from `user`, and returns them as headers.
pub(crate) fn take_headers(user: &mut AuthInfo) -> http::Result<Vec<(HeaderName, HeaderValue)>> {
    let mut headers = Vec::new();
    let mut add = |name: &str, value: String| -> http::Result<()> {
        headers.push((name.try_into()?, HeaderValue::from_bytes(value.as_bytes())?));
        Ok(())
    };
    if let Some(name) = user.impersonate.take() {
        add("impersonate-user", name)?;
    }
    if let Some(uid) = user.impersonate_uid.take() {
        add("impersonate-uid", uid)?;
    }
    for group in user.impersonate_groups.take().unwrap_or_default() {
        add("impersonate-group", group)?;
    }
    for (key, values) in user.impersonate_user_extra.take().unwrap_or_default() {
        let name = format!("impersonate-extra-{}", utf8_percent_encode(&key, NON_ALPHANUMERIC));
        for value in values {
            add(&name, value)?;
        }
    }
    Ok(headers)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_may_contain_any_letters() {
        let mut user = AuthInfo {
            impersonate: Some("zoë".into()),
            impersonate_uid: Some("7".into()),
            impersonate_groups: Some(vec!["élèves".into(), "ops".into()]),
            impersonate_user_extra: Some([("a/b".into(), vec!["ü".into()])].into()),
            ..AuthInfo::default()
        };
        let lines: Vec<String> = take_headers(&mut user)
            .unwrap()
            .iter()
            .map(|(name, value)| format!("{name}: {}", str::from_utf8(value.as_bytes()).unwrap()))
            .collect();
        let expected = [
            "impersonate-user: zoë",
            "impersonate-uid: 7",
            "impersonate-group: élèves",
            "impersonate-group: ops",
            "impersonate-extra-a%2fb: ü",
        ];
        assert_eq!(lines, expected);
        assert!(take_headers(&mut user).unwrap().is_empty(), "`kube` must find no settings");
    }

    #[test]
    fn a_name_cannot_add_a_header() {
        let mut user = AuthInfo { impersonate: Some("a\r\nb: c".into()), ..AuthInfo::default() };
        assert!(take_headers(&mut user).is_err());
    }
}
