//! Builds the `Authorization` header from the token in a kubeconfig.
//!
//! The library `kube` can build this header too, but it panics if the token contains a line break
//! or a character outside ASCII. That happens easily when a user pastes a token.

use http::HeaderValue;
use http::header::InvalidHeaderValue;
use kube::config::AuthInfo;
use secrecy::ExposeSecret as _;

/// If `user` logs in with the field `token`, removes that token from `user` and returns it as the
/// value of an `Authorization` header.
pub(crate) fn take_header(user: &mut AuthInfo) -> Result<Option<HeaderValue>, InvalidHeaderValue> {
    // If the user has a password or an auth provider, `kube` ignores the token.
    let has_password = user.username.is_some() && user.password.is_some();
    if has_password || user.auth_provider.is_some() {
        return Ok(None);
    }
    let Some(token) = user.token.take() else {
        return Ok(None);
    };
    // Without the token, `kube` would log in with the token file or the credential plug-in.
    user.token_file = None;
    user.exec = None;

    let text = format!("Bearer {}", token.expose_secret());
    let mut header = HeaderValue::from_bytes(text.as_bytes())?;
    header.set_sensitive(true);
    Ok(Some(header))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn user_with_token(token: &str) -> AuthInfo {
        AuthInfo { token: Some(token.into()), ..AuthInfo::default() }
    }

    #[test]
    fn a_token_may_contain_any_letters() {
        let header = take_header(&mut user_with_token("“abc”")).unwrap().unwrap();
        assert_eq!(header.as_bytes(), "Bearer “abc”".as_bytes());
        assert!(header.is_sensitive());
    }

    #[test]
    fn a_token_comes_before_a_token_file_and_a_plug_in() {
        let mut user = user_with_token("abc");
        user.token_file = Some("token.txt".into());
        user.exec = Some(serde_json::from_str(r#"{"command": "log-in"}"#).unwrap());
        assert_eq!(take_header(&mut user).unwrap().unwrap(), "Bearer abc");
        assert!(user.token.is_none() && user.token_file.is_none() && user.exec.is_none());
    }

    #[test]
    fn a_password_comes_before_a_token() {
        let mut user = user_with_token("abc");
        user.username = Some("name".into());
        user.password = Some("password".into());
        assert_eq!(take_header(&mut user).unwrap(), None);
    }
}
