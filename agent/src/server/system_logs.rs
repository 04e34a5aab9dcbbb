//! Serves `/logs/`: the machine's log files and directory listings.
//!
//! Does not follow symbolic links out of the directory: pods that can write there could
//! otherwise read every file of the machine.

use std::{fs, io, os::fd::AsRawFd, path::Path as FilePath, sync::Arc};

use axum::{
    body::Body,
    extract::{Path, State},
    http::{StatusCode, header},
    response::{Html, IntoResponse, Response},
};
use tokio_util::io::ReaderStream;

use super::backend::Backend;
use crate::volume;

/// `GET /logs/`.
pub(super) async fn list_log_dir(State(node): State<Arc<dyn Backend>>) -> Response {
    log_response_or_error(node.log_dir(), "").await
}

/// `GET /logs/PATH`.
pub(super) async fn serve_log_path(
    State(node): State<Arc<dyn Backend>>,
    Path(path): Path<String>,
) -> Response {
    log_response_or_error(node.log_dir(), &path).await
}

async fn log_response_or_error(dir: &FilePath, path: &str) -> Response {
    match file_or_listing_response(dir, path).await {
        Ok(response) => response,
        Err(error) => {
            let status = match error.kind() {
                io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => StatusCode::NOT_FOUND,
                _ => StatusCode::FORBIDDEN,
            };
            tracing::debug!(%error, path, "log not served");
            (status, format!("{path:?} is no file or directory below {}", dir.display()))
                .into_response()
        }
    }
}

async fn file_or_listing_response(dir: &FilePath, path: &str) -> io::Result<Response> {
    let file = volume::open_inside_directory(dir, path).await?;
    if !file.metadata()?.is_dir() {
        let file = tokio::fs::File::from_std(file);
        let text = [(header::CONTENT_TYPE, "text/plain; charset=utf-8")];
        return Ok((text, Body::from_stream(ReaderStream::new(file))).into_response());
    }
    // Relative links in the listing need the trailing slash.
    if !path.is_empty() && !path.ends_with('/') {
        let name = path.rsplit('/').next().unwrap_or_default();
        let location = [(header::LOCATION, format!("{}/", escape_for_url(name)))];
        return Ok((StatusCode::MOVED_PERMANENTLY, location).into_response());
    }
    let names = volume::run_blocking(move || {
        let mut names = Vec::new();
        for entry in fs::read_dir(format!("/proc/self/fd/{}", file.as_raw_fd()))? {
            let entry = entry?;
            let slash = if entry.file_type()?.is_dir() { "/" } else { "" };
            names.push(format!("{}{slash}", entry.file_name().to_string_lossy()));
        }
        names.sort();
        Ok(names)
    });
    let mut page = "<pre>\n".to_owned();
    for name in names.await? {
        page.push_str(&format!(
            "<a href=\"{}\">{}</a>\n",
            escape_for_url(&name),
            escape_for_html(&name)
        ));
    }
    page.push_str("</pre>\n");
    Ok(Html(page).into_response())
}

/// Escapes a name for use in a URL.
fn escape_for_url(name: &str) -> String {
    let mut url = String::new();
    for byte in name.bytes() {
        match byte {
            b'/' | b'-' | b'_' | b'.' | b'~' => url.push(char::from(byte)),
            _ if byte.is_ascii_alphanumeric() => url.push(char::from(byte)),
            _ => url.push_str(&format!("%{byte:02X}")),
        }
    }
    url
}

fn escape_for_html(name: &str) -> String {
    name.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&#34;")
}
