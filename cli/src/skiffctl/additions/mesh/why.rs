//! Helpers for `skiffctl why connect`, which explains whether a pod can reach a destination. They
//! read the objects that configure the service mesh, and parse the HTTP request that the user asks
//! about.

use anyhow::{Context, ensure};
use http::header::HOST;
use http::request::Parts;
use serde_json::Value;
use skiff_api::conditions;
use skiff_api::mesh::CONDITION;
use skiff_gateway_control::mesh::Explainer;

use crate::skiffctl::additions::routes;
use crate::skiffctl::shared::connect::{Session, warn};
use crate::skiffctl::shared::errors;

/// Reads the objects that explain the mesh's decisions. Returns `None` if none of `pods` is a mesh
/// member, or if the objects cannot be read, for example for lack of permission.
pub(in crate::skiffctl) async fn read_mesh_explainer(
    session: &Session,
    node: &str,
    pods: &[Value],
) -> Option<Explainer> {
    pods.iter().find(|pod| conditions::is_true(conditions::of(&pod["status"]), CONDITION))?;
    let get = |path: String| async move {
        match session.get(&path).await {
            Err(error) if errors::is_not_found(&error) => Ok(Value::Null),
            answer => answer,
        }
    };
    let unchecked = |error| {
        warn(&format!(
            "the mesh is not checked, because its objects cannot be read: {}",
            errors::format_error(&error)
        ))
    };
    Explainer::read(node, pods, get).await.map_err(unchecked).ok()
}

/// Parses `[METHOD] URL` into the URL's `HOST:PORT` and the head of an HTTP request. Returns `None`
/// if the last word is not a URL.
pub(in crate::skiffctl) fn parse_http_request(
    words: &[String],
    headers: &[String],
) -> anyhow::Result<Option<(String, Parts)>> {
    let Some(question) = routes::parse_http_request_to_explain(words, headers)? else {
        return Ok(None);
    };
    let url = &question.url;
    ensure!(
        url.starts_with("http:"),
        "the mesh cannot read HTTPS requests; specify the destination as HOST:PORT instead"
    );
    let uri: http::Uri = url.parse().with_context(|| format!("{url:?} is not a valid URL"))?;
    let authority = uri.authority().with_context(|| format!("{url:?} has no host"))?;
    let target = format!("{}?{}", uri.path(), uri.query().unwrap_or_default());
    let start = http::Request::builder().method(&*question.method).uri(target);
    let request = question
        .headers
        .iter()
        .fold(start, |builder, (name, value)| builder.header(name, value.as_bytes()));
    let (mut head, ()) = request.body(()).context("the request is invalid")?.into_parts();
    head.headers.entry(HOST).or_insert(authority.as_str().parse()?);
    Ok(Some((format!("{}:{}", authority.host(), authority.port_u16().unwrap_or(80)), head)))
}
