//! Content negotiation: selects the form and the encoding of a response.

use http::{HeaderMap, header};

use crate::error::ApiError;

/// The format of a response, as negotiated from the request's `Accept` header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Output {
    /// The form in which objects are shown, such as whole objects or a Table.
    pub form: Form,
    /// The encoding of the response body: JSON or YAML.
    pub encoding: Encoding,
}

/// The form in which a response shows objects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Form {
    /// The complete object, or the list of complete objects.
    Object,
    /// A Table with the columns that `kubectl get` prints. The value is the version of
    /// `meta.k8s.io`.
    Table(&'static str),
    /// Only the metadata of each object (`PartialObjectMetadata`). The value is the version of
    /// `meta.k8s.io`.
    Partial(&'static str),
    /// The response shows only the fields of each pod that NetworkPolicies refer to. A client
    /// selects this by requesting the resource `podidentities`, not with the `Accept` header.
    PodIdentity,
    /// The aggregated discovery document. The value is the version of `apidiscovery.k8s.io`.
    Discovery(&'static str),
}

/// The encoding of a response body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Encoding {
    /// JSON, with the media type `application/json`.
    Json,
    /// YAML, with the media type `application/yaml`.
    Yaml,
}

/// The server can encode responses in these media types.
pub(crate) const OFFERED: &[&str] = &["application/json", "application/yaml"];

impl Output {
    /// The format of a response if the client does not ask for another format: complete objects,
    /// encoded as JSON.
    pub(crate) const JSON: Self = Self { form: Form::Object, encoding: Encoding::Json };

    /// Chooses the response format from the `Accept` header. As in Kubernetes, the first supported
    /// entry is used. Without that header, the format is JSON.
    pub(crate) fn negotiate(headers: &HeaderMap) -> Result<Self, ApiError> {
        let Some(accept) = headers.get(header::ACCEPT) else { return Ok(Self::JSON) };
        let accept = accept.to_str().unwrap_or_default();
        if accept.trim().is_empty() {
            return Ok(Self::JSON);
        }
        accept
            .split(',')
            .find_map(parse_accept_entry)
            .ok_or_else(|| ApiError::not_acceptable(OFFERED))
    }
}

fn parse_accept_entry(text: &str) -> Option<Output> {
    let mut parts = text.split(';').map(str::trim);
    let encoding = match parts.next()? {
        "application/json" | "application/*" | "*/*" => Encoding::Json,
        "application/yaml" | "application/x-yaml" | "text/yaml" => Encoding::Yaml,
        _ => return None,
    };
    let mut r#as = "";
    let mut group = "";
    let mut version = "";
    for parameter in parts {
        match parameter.split_once('=') {
            Some(("as", value)) => r#as = value,
            Some(("g", value)) => group = value,
            Some(("v", value)) => version = value,
            // A quality value of `q=0` means that the client does not accept this media type.
            Some(("q", "0" | "0.0" | "0.00" | "0.000")) => return None,
            _ => {}
        }
    }
    let meta_version = match version {
        "v1" => Some("v1"),
        "v1beta1" => Some("v1beta1"),
        _ => None,
    };
    let form = match (r#as, group) {
        ("", _) => Form::Object,
        ("Table", "meta.k8s.io") => Form::Table(meta_version?),
        ("PartialObjectMetadata" | "PartialObjectMetadataList", "meta.k8s.io") => {
            Form::Partial(meta_version?)
        }
        ("APIGroupDiscoveryList", "apidiscovery.k8s.io") => Form::Discovery(match version {
            "v2" => "v2",
            "v2beta1" => "v2beta1",
            _ => return None,
        }),
        _ => return None,
    };
    Some(Output { form, encoding })
}

/// Whether the client accepts gzip.
pub(crate) fn accepts_gzip(headers: &HeaderMap) -> bool {
    headers.get_all(header::ACCEPT_ENCODING).iter().any(|value| {
        value.to_str().is_ok_and(|text| {
            text.split(',').any(|coding| {
                let mut parts = coding.split(';').map(str::trim);
                parts.next() == Some("gzip") && !parts.any(|p| p == "q=0" || p == "q=0.0")
            })
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn negotiate_for_accept(text: &str) -> Option<Output> {
        let mut headers = HeaderMap::new();
        headers.insert(header::ACCEPT, text.parse().unwrap());
        Output::negotiate(&headers).ok()
    }

    #[test]
    fn the_first_supported_entry_wins() {
        let json = |form| Some(Output { form, encoding: Encoding::Json });
        #[rustfmt::skip]
        let cases = [
            ("application/json", json(Form::Object)),
            ("*/*", json(Form::Object)),
            ("", json(Form::Object)),
            ("application/json;as=Table;v=v1;g=meta.k8s.io,application/json;as=Table;v=v1beta1;g=meta.k8s.io,application/json", json(Form::Table("v1"))),
            ("application/json;as=Table;v=v9;g=meta.k8s.io,application/json;as=Table;v=v1beta1;g=meta.k8s.io", json(Form::Table("v1beta1"))),
            ("application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1", json(Form::Partial("v1"))),
            ("application/vnd.kubernetes.protobuf, application/json", json(Form::Object)),
            ("application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList,application/json", json(Form::Discovery("v2"))),
            ("application/yaml", Some(Output { form: Form::Object, encoding: Encoding::Yaml })),
            ("application/json;stream=watch", json(Form::Object)),
            ("application/json;q=0", None),
            ("application/vnd.kubernetes.protobuf", None),
            ("text/html", None),
        ];
        for (text, expected) in cases {
            assert_eq!(negotiate_for_accept(text), expected, "{text}");
        }
        assert_eq!(Output::negotiate(&HeaderMap::new()), Ok(Output::JSON));
    }

    #[test]
    fn gzip_needs_an_accept_encoding_header() {
        for (text, expected) in
            [("gzip", true), ("deflate, gzip;q=0.5", true), ("gzip;q=0", false), ("br", false)]
        {
            let mut headers = HeaderMap::new();
            headers.insert(header::ACCEPT_ENCODING, text.parse().unwrap());
            assert_eq!(accepts_gzip(&headers), expected, "{text}");
        }
    }
}
