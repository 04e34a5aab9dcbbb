//! Errors and redirects. The gateway creates these responses itself, instead of forwarding them
//! from a backend.

use std::borrow::Cow;
use std::fmt::Display;

use bytes::Bytes;
use http::header::{CONTENT_TYPE, LOCATION};
use http::{HeaderName, HeaderValue, Response, StatusCode};

use crate::message;
use crate::message::body::{Body, BodyError};

/// The status 499. nginx logs this status if the client closed the connection before the response
/// was sent.
pub(crate) const CLIENT_CLOSED: StatusCode = match StatusCode::from_u16(499) {
    Ok(status) => status,
    Err(_) => unreachable!(),
};

/// A response that the gateway creates itself, such as an error or a redirect. The client receives
/// it instead of a response from a backend.
#[derive(Clone, Debug)]
pub(crate) struct RequestRefusal {
    pub(crate) status: StatusCode,
    /// The explanation for the access log. Clients never see this text, because it contains object
    /// names and addresses.
    pub(crate) reason: String,
    pub(crate) headers: Vec<(HeaderName, HeaderValue)>,
    pub(crate) body: Option<Bytes>,
    /// The reason why no response has arrived from the server. Only the mesh proxy sets this field.
    /// The value is later copied into the extensions of the response.
    pub(crate) loss: Option<NoResponseReason>,
}

/// The reason why the mesh proxy got no response from the server.
///
/// The proxy makes the client's connection fail in the same way, instead of sending a 502. Clients
/// retry after a failed connection, but they would treat a 502 as the server's own response.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum NoResponseReason {
    /// The mesh proxy could not deliver the request to any server.
    Unsent,
    Closed,
    Reset,
    /// The server has responded with bytes that the mesh proxy cannot parse.
    Unreadable,
}

/// The reason why the head or body of a message cannot be read or forwarded. The `?` operator
/// converts this error into a 400 response, which is right only for requests. Code that reads a
/// response must convert the error explicitly.
#[derive(Debug, PartialEq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct MalformedMessage(pub(crate) Cow<'static, str>);

impl<T: Into<Cow<'static, str>>> From<T> for MalformedMessage {
    fn from(reason: T) -> Self {
        Self(reason.into())
    }
}

impl From<MalformedMessage> for RequestRefusal {
    fn from(reason: MalformedMessage) -> Self {
        Self::bad_request(reason)
    }
}

impl RequestRefusal {
    pub(crate) fn new(status: StatusCode, reason: impl Display) -> Self {
        Self { status, reason: reason.to_string(), headers: Vec::new(), body: None, loss: None }
    }

    pub(crate) fn bad_request(reason: impl Display) -> Self {
        Self::new(StatusCode::BAD_REQUEST, reason)
    }

    pub(crate) fn internal(reason: impl Display) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, reason)
    }

    pub(crate) fn bad_gateway(reason: impl Display) -> Self {
        Self::new(StatusCode::BAD_GATEWAY, reason)
    }

    pub(crate) fn unavailable(reason: impl Display) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, reason)
    }

    pub(crate) fn redirect(status: StatusCode, location: String) -> Self {
        Self::new(status, "redirect").with_header(LOCATION, location)
    }

    pub(crate) fn with_header(mut self, name: HeaderName, value: String) -> Self {
        self.headers.push((name, message::header_value_or_empty(value)));
        self
    }

    pub(crate) fn to_response(&self) -> Response<Body> {
        let mut response = Response::new(Body::Full(self.body.clone().unwrap_or_default()));
        *response.status_mut() = self.status;
        response.headers_mut().extend(self.headers.iter().cloned());
        if self.body.is_none() && !self.status.is_success() {
            response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
            *response.body_mut() = Body::Full(format!("{}\n", self.status).into());
        }
        response
    }

    /// Builds the response for a gRPC client. In gRPC, an error has the HTTP status 200, and the
    /// header `grpc-status` contains the error code.
    pub(crate) fn to_grpc_response(&self) -> Response<Body> {
        let code: u16 = match self.status.as_u16() {
            400 => 13,      // INTERNAL
            401 => 16,      // UNAUTHENTICATED
            403 => 7,       // PERMISSION_DENIED
            404 => 12,      // UNIMPLEMENTED
            408 | 504 => 4, // DEADLINE_EXCEEDED
            413 | 429 => 8, // RESOURCE_EXHAUSTED
            _ => 14,        // UNAVAILABLE
        };
        let mut response = Response::new(Body::empty());
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        let explicit_status = self.headers.iter().find(|(name, _)| name == message::GRPC_STATUS);
        let code = explicit_status.map_or(code.into(), |(_, code)| code.clone());
        response.headers_mut().insert(message::GRPC_STATUS, code);
        response
            .headers_mut()
            .insert("grpc-message", message::header_value_or_empty(self.status.to_string()));
        response
    }
}

/// Converts an error in the request body into the response that rejects the request.
impl From<BodyError> for RequestRefusal {
    fn from(err: BodyError) -> Self {
        let status = match err {
            BodyError::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            BodyError::TimedOut => StatusCode::REQUEST_TIMEOUT,
            BodyError::Broken | BodyError::Reset(_) => StatusCode::BAD_REQUEST,
        };
        Self::new(status, err)
    }
}
