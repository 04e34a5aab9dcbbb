//! Serves the files of the dashboard's page.
//!
//! The files come from this program and not from the master. So the page always matches the actions
//! of this `skiffctl`, and it loads even while the master is down.

use std::io::ErrorKind;
use std::path::Path;

use http::{HeaderValue, Response, StatusCode};
use kube::client::Body;
use skiff_diagnosis::page;

use super::response;

/// This file tells the page which program serves it.
const PROXY_FILE_NAME: &str = "proxy.js";
const PROXY_FILE_TEXT: &str = "export const hasSkiffctl = true;\n";

/// Returns the name of the page's file that the URL's `path` refers to, or `None` for other paths.
/// The name cannot lead to another directory or to a hidden file.
pub(super) fn name_in(path: &str) -> Option<&str> {
    let name = path.strip_prefix("/ui/")?;
    let name = if name.is_empty() { "index.html" } else { name };
    let is_letter = |byte: u8| byte.is_ascii_lowercase();
    let is_word = |word: &str| !word.is_empty() && word.bytes().all(is_letter);
    name.split('.').all(is_word).then_some(name)
}

/// Responds with the file `name`. If `page_dir` is given, the file is read from that directory.
pub(super) fn serve(name: &str, page_dir: Option<&Path>) -> Response<Body> {
    let content = match read(name, page_dir) {
        Ok(content) => content,
        Err(error) => {
            let reason = format!("Cannot read the page's file {name}: {error}");
            return response::error(StatusCode::NOT_FOUND, &reason);
        }
    };
    let mut response = Response::new(Body::from(content));
    for (header, value) in page::headers(name) {
        response.headers_mut().insert(header, HeaderValue::from_static(value));
    }
    response
}

fn read(name: &str, page_dir: Option<&Path>) -> std::io::Result<Vec<u8>> {
    if name == PROXY_FILE_NAME {
        return Ok(PROXY_FILE_TEXT.into());
    }
    if let Some(directory) = page_dir {
        return std::fs::read(directory.join(name));
    }
    let file = page::find(&format!("/ui/{name}")).ok_or(ErrorKind::NotFound)?;
    Ok(file.text.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_stays_in_its_directory() {
        for (path, expected) in [
            ("/ui/", Some("index.html")),
            ("/ui/main.js", Some("main.js")),
            ("/ui/..", None),
            ("/ui/../api", None),
            ("/ui//etc", None),
            ("/ui/.hidden", None),
            ("/api", None),
        ] {
            assert_eq!(name_in(path), expected, "{path}");
        }
    }

    /// During an upgrade, a `skiffctl` of 0.1.6 loads the master's page by the same rule.
    #[test]
    fn the_name_of_each_file_has_only_lower_case_letters() {
        for (name, _) in page::FILES {
            assert_eq!(name_in(&format!("/ui/{name}")), Some(*name));
        }
    }

    #[test]
    fn a_directory_replaces_the_built_in_files() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("new.css"), "a {}").unwrap();
        let page_dir = Some(directory.path());

        assert_eq!(serve("index.html", None).status(), StatusCode::OK);
        assert_eq!(serve("new.css", None).status(), StatusCode::NOT_FOUND);
        let response = serve("new.css", page_dir);
        assert_eq!(response.headers()["content-type"], "text/css; charset=utf-8");
        assert_eq!(response.headers()["content-security-policy"], page::CONTENT_SECURITY_POLICY);
        assert_eq!(read(PROXY_FILE_NAME, page_dir).unwrap(), PROXY_FILE_TEXT.as_bytes());
    }
}
