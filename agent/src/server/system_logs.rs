//! Serves `/logs/`, which gives access to the machine's log files and lists their directories.
//!
//! Symbolic links that lead out of the log directory are not followed. Otherwise a pod that can
//! write to that directory could read every file on the machine.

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

/// Handles `GET /logs/`, which lists the machine's log directory.
pub(super) async fn list_log_dir(State(node): State<Arc<dyn Backend>>) -> Response {
    respond_with_system_log(node.log_dir(), "").await
}

/// Handles `GET /logs/PATH`, which returns a log file or lists a subdirectory.
pub(super) async fn serve_log_path(
    State(node): State<Arc<dyn Backend>>,
    Path(path): Path<String>,
) -> Response {
    respond_with_system_log(node.log_dir(), &path).await
}

async fn respond_with_system_log(dir: &FilePath, path: &str) -> Response {
    match file_or_listing_response(dir, path).await {
        Ok(response) => response,
        Err(error) => {
            let status = match error.kind() {
                io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => StatusCode::NOT_FOUND,
                _ => StatusCode::FORBIDDEN,
            };
            tracing::debug!(%error, path, "cannot serve a system log");
            (status, format!("{path:?} is not a file or directory below {}", dir.display()))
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
    // Redirect to the same path with a trailing slash, because the relative links in the listing
    // need that slash.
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

/// Percent-encodes a file name for use in a URL.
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
