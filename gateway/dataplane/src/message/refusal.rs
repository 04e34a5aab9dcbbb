//! Responses of the gateway's own: errors and redirects.

use std::borrow::Cow;
use std::fmt::Display;

use bytes::Bytes;
use http::header::{CONTENT_TYPE, LOCATION};
use http::{HeaderName, HeaderValue, Response, StatusCode};

use crate::message;
use crate::message::body::{Body, BodyError};

/// nginx's status for a client that left before the response.
pub(crate) const CLIENT_CLOSED: StatusCode = match StatusCode::from_u16(499) {
    Ok(status) => status,
    Err(_) => unreachable!(),
};

/// Ends a request without a backend's response.
#[derive(Clone, Debug)]
pub(crate) struct Refusal {
    pub(crate) status: StatusCode,
    /// Goes to the access log. Clients never see it, since it names objects and addresses.
    pub(crate) reason: String,
    pub(crate) headers: Vec<(HeaderName, HeaderValue)>,
    pub(crate) body: Option<Bytes>,
    /// Set in a hop. It travels on in the response's extensions.
    pub(crate) loss: Option<ResponseLoss>,
}

/// The reason why a server's response is missing. A hop passes it on to the client, since
/// clients try again after a failed connection, but take a 502 for the server's answer.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum ResponseLoss {
    /// No server has seen the request.
    Unsent,
    Closed,
    Reset,
    /// The server has answered with bytes that the hop cannot parse.
    Unreadable,
}

/// The reason why a head or body cannot be read or forwarded. With `?` it refuses a request with
/// 400, so the code that reads a response has to map it.
#[derive(Debug, PartialEq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct MalformedMessage(pub(crate) Cow<'static, str>);

impl<T: Into<Cow<'static, str>>> From<T> for MalformedMessage {
    fn from(reason: T) -> Self {
        Self(reason.into())
    }
}

impl From<MalformedMessage> for Refusal {
    fn from(reason: MalformedMessage) -> Self {
        Self::bad_request(reason)
    }
}

impl Refusal {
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

    /// gRPC reports errors in headers, with status 200.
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

/// For errors in the body of a request.
impl From<BodyError> for Refusal {
    fn from(err: BodyError) -> Self {
        let status = match err {
            BodyError::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            BodyError::TimedOut => StatusCode::REQUEST_TIMEOUT,
            BodyError::Broken | BodyError::Reset(_) => StatusCode::BAD_REQUEST,
        };
        Self::new(status, err)
    }
}
