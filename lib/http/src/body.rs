//! Wraps all request bodies in one type, so that hyper's client is compiled only once.
//!
//! `http_body_util` is not used for this, because it can convert frames only with `map_frame`,
//! which hides the body's length.

use std::error::Error;
use std::pin::Pin;
use std::task::{Context, Poll};

use hyper::body::{Body, Buf as _, Bytes, Frame, SizeHint};

type BoxError = Box<dyn Error + Send + Sync>;
type FramePoll = Poll<Option<Result<Frame<Bytes>, BoxError>>>;

pub(crate) struct AnyBody(pub(crate) Pin<Box<dyn BoxableHttpBody>>);

/// A version of the trait [`Body`] without associated types, so that any body can be boxed as the
/// same type.
pub(crate) trait BoxableHttpBody: Send {
    fn poll_bytes(self: Pin<&mut Self>, context: &mut Context<'_>) -> FramePoll;
    fn has_ended(&self) -> bool;
    fn remaining_size(&self) -> SizeHint;
}

impl<B: Body<Error: Into<BoxError>> + Send> BoxableHttpBody for B {
    fn poll_bytes(self: Pin<&mut Self>, context: &mut Context<'_>) -> FramePoll {
        // If the data already has the type `Bytes`, `copy_to_bytes` does not copy it.
        let to_bytes = |mut data: B::Data| data.copy_to_bytes(data.remaining());
        B::poll_frame(self, context).map_ok(|frame| frame.map_data(to_bytes)).map_err(Into::into)
    }

    fn has_ended(&self) -> bool {
        self.is_end_stream()
    }

    fn remaining_size(&self) -> SizeHint {
        self.size_hint()
    }
}

impl Body for AnyBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> FramePoll {
        self.0.as_mut().poll_bytes(context)
    }

    fn is_end_stream(&self) -> bool {
        self.0.has_ended()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.remaining_size()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_body_keeps_its_length() {
        for text in ["", "hello"] {
            let body = AnyBody(Box::pin(text.to_owned()));
            assert_eq!(body.size_hint().exact(), Some(text.len() as u64));
            assert_eq!(body.is_end_stream(), text.is_empty());
        }
    }
}
