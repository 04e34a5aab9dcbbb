//! Translates the filters of a route's rules and backends.
//!
//! A filter that cannot be applied is never skipped. The requests that would pass through that
//! filter get the status 500 instead.

use std::fmt::Display;
use std::str::FromStr;

use http::{HeaderValue, StatusCode};
use serde_json::Value;
use skiff_gateway_dataplane::table::{
    AuthTarget, ConfigResult, Cors, ExternalAuth, Filter, HeaderEdits, PathRewrite, Redirect,
    invalid,
};

use super::backends::RulesBuilder;
use crate::json::Json as _;
use crate::problem::Problem;

impl RulesBuilder<'_> {
    pub(super) fn translate_filters(&mut self, specs: &Value) -> Vec<Filter> {
        let mut filters = Vec::with_capacity(specs.list().len());
        for spec in specs.list() {
            if let Err(error) = self.add_filter(spec, &mut filters) {
                self.record_invalid_rule(&format!("filter {}: {error}", spec["type"].text()));
                return vec![Filter::Refuse(StatusCode::INTERNAL_SERVER_ERROR, error.message)];
            }
        }
        filters
    }

    fn add_filter(&mut self, spec: &Value, filters: &mut Vec<Filter>) -> ConfigResult<()> {
        match spec["type"].text() {
            "RequestHeaderModifier" => filters
                .push(Filter::RequestHeaders(parse_header_edits(&spec["requestHeaderModifier"])?)),
            "ResponseHeaderModifier" => filters.push(Filter::ResponseHeaders(parse_header_edits(
                &spec["responseHeaderModifier"],
            )?)),
            "RequestRedirect" => filters.push(redirect_filter(&spec["requestRedirect"])),
            "URLRewrite" => {
                let spec = &spec["urlRewrite"];
                filters.extend(
                    spec.get("hostname")
                        .map(parse_json_string)
                        .transpose()?
                        .map(Filter::RewriteHost),
                );
                filters.extend(spec.get("path").map(parse_path_rewrite).map(Filter::RewritePath));
            }
            "RequestMirror" => filters.extend(self.mirror_filter(&spec["requestMirror"])),
            "CORS" => filters.push(cors_filter(&spec["cors"])),
            "ExternalAuth" => filters.push(self.external_auth_filter(&spec["externalAuth"])?),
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
    fn mirror_filter(&mut self, spec: &Value) -> Option<Filter> {
        let numerator =
            spec["percent"].as_f64().or(spec["fraction"]["numerator"].as_f64()).unwrap_or(100.0);
        let denominator = spec["fraction"]["denominator"].as_f64().unwrap_or(100.0).max(1.0);
        let upstream = self.resolve_upstream(&spec["backendRef"]).ok()?;
        let mirrored_fraction = (numerator / denominator).clamp(0.0, 1.0);
        Some(Filter::Mirror(upstream, mirrored_fraction))
    }

    fn external_auth_filter(&mut self, spec: &Value) -> ConfigResult<Filter> {
        if spec["protocol"] != "HTTP" || spec["forwardBody"]["maxSize"].as_u64() > Some(0) {
            return Err(
                "external authentication is supported only with the protocol HTTP and without \
                 forwardBody"
                    .into(),
            );
        }
        let header_names = |field: &str| {
            spec["http"][field].list().iter().map(parse_json_string).collect::<Result<_, _>>()
        };
        Ok(Filter::ExternalAuth(Box::new(ExternalAuth {
            upstream: self.resolve_upstream(&spec["backendRef"])?,
            target: AuthTarget::Prefix(spec["http"]["path"].text().to_owned()),
            request_headers: Some(header_names("allowedHeaders")?),
            response_headers: header_names("allowedResponseHeaders")?,
            signin: None,
            options: Default::default(),
        })))
    }
}

pub(super) fn parse_json_string<T: FromStr<Err: Display>>(value: &Value) -> ConfigResult<T> {
    value.text().parse().map_err(|error| invalid!("{value}: {error}"))
}

/// Unlike [`parse_json_string`], this function also accepts letters that are not ASCII.
fn parse_header_value(value: &Value) -> ConfigResult<HeaderValue> {
    HeaderValue::from_bytes(value.text().as_bytes()).map_err(|error| invalid!("{value}: {error}"))
}

fn parse_header_edits(spec: &Value) -> ConfigResult<HeaderEdits> {
    let pairs = |field: &str| -> ConfigResult<_> {
        let headers = spec[field].list().iter();
        headers
            .map(|header| {
                Ok((parse_json_string(&header["name"])?, parse_header_value(&header["value"])?))
            })
            .collect()
    };
    let remove = spec["remove"].list().iter().map(parse_json_string).collect::<Result<_, _>>()?;
    Ok(HeaderEdits { set: pairs("set")?, add: pairs("add")?, remove })
}

fn redirect_filter(spec: &Value) -> Filter {
    let status = spec["statusCode"].number().and_then(|code| StatusCode::from_u16(code).ok());
    Filter::Redirect(Redirect {
        status: status.unwrap_or(StatusCode::FOUND),
        scheme: spec["scheme"].as_str().map(str::to_owned),
        hostname: spec["hostname"].as_str().map(str::to_owned),
        port: spec["port"].number(),
        path: spec.get("path").map(parse_path_rewrite),
    })
}

fn parse_path_rewrite(spec: &Value) -> PathRewrite {
    match spec["type"].text() {
        "ReplaceFullPath" => PathRewrite::Full(spec["replaceFullPath"].text().to_owned()),
        _ => PathRewrite::Prefix(spec["replacePrefixMatch"].text().to_owned()),
    }
}

fn cors_filter(spec: &Value) -> Filter {
    Filter::Cors(Box::new(Cors {
        origins: spec["allowOrigins"].texts(),
        methods: spec["allowMethods"].texts(),
        headers: spec["allowHeaders"].texts(),
        expose: spec["exposeHeaders"].texts(),
        credentials: spec["allowCredentials"] == true,
        max_age_seconds: spec["maxAge"].number().unwrap_or(5),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_value_may_contain_any_letters() {
        let spec = serde_json::json!({"set": [{"name": "x-shop", "value": "café"}]});
        let edits = parse_header_edits(&spec).unwrap();
        assert_eq!(edits.set[0].1.as_bytes(), "café".as_bytes());
    }
}
