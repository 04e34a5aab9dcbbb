//! Translates the filters of a route's rules and backends.
//!
//! A filter that cannot be applied is never skipped. The requests that would pass through that
//! filter get the status 500 instead.

use std::fmt::Display;
use std::str::FromStr;

use http::{HeaderName, HeaderValue, StatusCode};
use skiff_gateway_dataplane::table::{
    AuthTarget, ConfigResult, Cors, ExternalAuth, Filter, HeaderEdits, PathRewrite, Redirect,
    invalid,
};

use super::backends::RulesBuilder;
use crate::problem::Problem;
use crate::resources::quoted;
use crate::resources::route::{
    CorsSpec, ExternalAuthSpec, FilterSpec, Header, HeaderModifier, MirrorSpec, PathModifier,
    RedirectSpec,
};

impl RulesBuilder<'_> {
    pub(super) fn translate_filters(&mut self, specs: &[FilterSpec]) -> Vec<Filter> {
        let mut filters = Vec::with_capacity(specs.len());
        for spec in specs {
            if let Err(error) = self.add_filter(spec, &mut filters) {
                self.record_invalid_rule(&format!("filter {}: {error}", spec.type_));
                return vec![Filter::Refuse(StatusCode::INTERNAL_SERVER_ERROR, error.message)];
            }
        }
        filters
    }

    fn add_filter(&mut self, spec: &FilterSpec, filters: &mut Vec<Filter>) -> ConfigResult<()> {
        match spec.type_.as_str() {
            "RequestHeaderModifier" => {
                let edits = parse_header_edits(&spec.request_header_modifier)?;
                filters.push(Filter::RequestHeaders(edits));
            }
            "ResponseHeaderModifier" => {
                let edits = parse_header_edits(&spec.response_header_modifier)?;
                filters.push(Filter::ResponseHeaders(edits));
            }
            "RequestRedirect" => filters.push(redirect_filter(&spec.request_redirect)),
            "URLRewrite" => {
                if let Some(hostname) = &spec.url_rewrite.hostname {
                    filters.push(Filter::RewriteHost(parse_text(hostname)?));
                }
                if let Some(path) = &spec.url_rewrite.path {
                    filters.push(Filter::RewritePath(parse_path_rewrite(path)));
                }
            }
            "RequestMirror" => filters.extend(self.mirror_filter(&spec.request_mirror)),
            "CORS" => filters.push(cors_filter(&spec.cors)),
            "ExternalAuth" => filters.push(self.external_auth_filter(&spec.external_auth)?),
            "ExtensionRef" => {
                let message = "Skiff has no extension filters; attach a TrafficPolicy instead";
                return Err(self.record_unresolved_ref(Problem::new("InvalidKind", message)));
            }
            _ => return Err("Skiff does not support this type of filter".into()),
        }
        Ok(())
    }

    /// Translates a `RequestMirror` filter. Returns `None` if the mirror's backend cannot be
    /// resolved. The request is then served without mirroring.
    fn mirror_filter(&mut self, spec: &MirrorSpec) -> Option<Filter> {
        let numerator = spec.percent.or(spec.fraction.numerator).unwrap_or(100.0);
        let denominator = spec.fraction.denominator.unwrap_or(100.0).max(1.0);
        let upstream = self.resolve_upstream(&spec.backend_ref).ok()?;
        let mirrored_fraction = (numerator / denominator).clamp(0.0, 1.0);
        Some(Filter::Mirror(upstream, mirrored_fraction))
    }

    fn external_auth_filter(&mut self, spec: &ExternalAuthSpec) -> ConfigResult<Filter> {
        if spec.protocol != "HTTP" || spec.forward_body.max_size > 0 {
            return Err(
                "external authentication is supported only with the protocol HTTP and without \
                 forwardBody"
                    .into(),
            );
        }
        Ok(Filter::ExternalAuth(Box::new(ExternalAuth {
            upstream: self.resolve_upstream(&spec.backend_ref)?,
            target: AuthTarget::Prefix(spec.http.path.clone()),
            request_headers: Some(parse_header_names(&spec.http.allowed_headers)?),
            response_headers: parse_header_names(&spec.http.allowed_response_headers)?,
            signin: None,
            options: Default::default(),
        })))
    }
}

pub(super) fn parse_text<T: FromStr<Err: Display>>(text: &str) -> ConfigResult<T> {
    text.parse().map_err(|error| invalid!("{}: {error}", quoted(text)))
}

fn parse_header_names(names: &[String]) -> ConfigResult<Vec<HeaderName>> {
    names.iter().map(String::as_str).map(parse_text::<HeaderName>).collect()
}

/// Parses a header's name and value. The value may contain letters that are not ASCII.
fn parse_header(header: &Header) -> ConfigResult<(HeaderName, HeaderValue)> {
    let name = parse_text(&header.name)?;
    let value = HeaderValue::from_bytes(header.value.as_bytes())
        .map_err(|error| invalid!("{}: {error}", quoted(&header.value)))?;
    Ok((name, value))
}

fn parse_header_edits(spec: &HeaderModifier) -> ConfigResult<HeaderEdits> {
    let remove = parse_header_names(&spec.remove)?;
    let set = spec.set.iter().map(parse_header).collect::<ConfigResult<_>>()?;
    let add = spec.add.iter().map(parse_header).collect::<ConfigResult<_>>()?;
    Ok(HeaderEdits { set, add, remove })
}

fn redirect_filter(spec: &RedirectSpec) -> Filter {
    let status = spec.status_code.and_then(|code| StatusCode::from_u16(code).ok());
    Filter::Redirect(Redirect {
        status: status.unwrap_or(StatusCode::FOUND),
        scheme: spec.scheme.clone(),
        hostname: spec.hostname.clone(),
        port: spec.port,
        path: spec.path.as_ref().map(parse_path_rewrite),
    })
}

fn parse_path_rewrite(spec: &PathModifier) -> PathRewrite {
    match spec.type_.as_str() {
        "ReplaceFullPath" => PathRewrite::Full(spec.replace_full_path.clone()),
        _ => PathRewrite::Prefix(spec.replace_prefix_match.clone()),
    }
}

fn cors_filter(spec: &CorsSpec) -> Filter {
    Filter::Cors(Box::new(Cors {
        origins: spec.allow_origins.clone(),
        methods: spec.allow_methods.clone(),
        headers: spec.allow_headers.clone(),
        expose: spec.expose_headers.clone(),
        credentials: spec.allow_credentials,
        max_age_seconds: spec.max_age.unwrap_or(5),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_value_may_contain_any_letters() {
        let spec = serde_json::json!({"set": [{"name": "x-shop", "value": "café"}]});
        let edits = parse_header_edits(&crate::resources::decode(&spec)).unwrap();
        assert_eq!(edits.set[0].1.as_bytes(), "café".as_bytes());
    }
}
