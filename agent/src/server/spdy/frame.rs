//! Encodes and decodes SPDY/3.1 frames.
//!
//! ```text
//! control  1 version(15) type(16) flags(8) length(24) payload
//! data     0 stream-id(31)       flags(8) length(24) payload
//! ```

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::SpdyError;

const VERSION: u16 = 3;
const CONTROL: u16 = 0x8000;
const ID_MASK: u32 = 0x7fff_ffff;
/// The frame flag with which the sender closes its side of the stream.
pub(crate) const FIN: u8 = 1;

/// The maximum payload size of a control frame in bytes. It can be small, because stream headers
/// are short.
const MAX_CONTROL_PAYLOAD_BYTES: usize = 64 << 10;
/// The maximum payload size of a data frame in bytes. Clients normally send 32 KiB per frame.
const MAX_DATA_PAYLOAD_BYTES: usize = 1 << 20;

const SYN_STREAM: u16 = 1;
const SYN_REPLY: u16 = 2;
const RST_STREAM: u16 = 3;
const SETTINGS: u16 = 4;
const PING: u16 = 6;
const GOAWAY: u16 = 7;
const HEADERS: u16 = 8;
const WINDOW_UPDATE: u16 = 9;

/// The reason for resetting a stream, which is the status code of an `RST_STREAM` frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reset {
    /// A frame arrived for a stream that is not open.
    InvalidStream = 2,
    /// The server refuses to open the stream.
    Refused = 3,
    /// The sender no longer needs the stream.
    Cancel = 5,
}

/// A SPDY frame. The headers in a frame are still compressed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Frame {
    /// Opens a stream.
    SynStream {
        /// The id of the new stream. The streams that the client opens have odd ids.
        id: u32,
        /// Whether this is the sender's last frame on the stream (the SPDY flag `FIN`).
        fin: bool,
        /// The stream's headers, compressed with zlib.
        block: Bytes,
    },
    /// Accepts a stream that the other side has opened.
    SynReply {
        /// The id of the accepted stream.
        id: u32,
        /// Whether this is the sender's last frame on the stream (the SPDY flag `FIN`).
        fin: bool,
        /// The reply's headers, compressed with zlib.
        block: Bytes,
    },
    /// Closes a stream in both directions.
    Reset {
        /// The id of the stream to close.
        id: u32,
        /// The status code that gives the reason for the reset.
        status: u32,
    },
    /// Checks that the connection is alive. The receiver sends the same frame back.
    Ping {
        /// The id that matches a ping with its reply.
        id: u32,
    },
    /// Announces that the sender will open no more streams.
    GoAway,
    /// Carries additional headers for an open stream.
    Headers {
        /// The id of the stream to which the headers belong.
        id: u32,
        /// Whether this is the sender's last frame on the stream (the SPDY flag `FIN`).
        fin: bool,
        /// The additional headers, compressed with zlib.
        block: Bytes,
    },
    /// A `SETTINGS` or `WINDOW_UPDATE` frame. The server ignores both.
    Ignored,
    /// Carries data for a stream.
    Data {
        /// The id of the stream to which the data belongs.
        id: u32,
        /// Whether this is the sender's last frame on the stream (the SPDY flag `FIN`).
        fin: bool,
        /// The bytes that this frame carries.
        payload: Bytes,
    },
}

/// Removes the first frame from `buffer` and returns it. Returns `None` if the buffer does not
/// contain a complete frame yet.
pub fn decode(buffer: &mut BytesMut) -> Result<Option<Frame>, SpdyError> {
    if buffer.len() < 8 {
        return Ok(None);
    }
    let flags = buffer[4];
    let length = u32::from_be_bytes([0, buffer[5], buffer[6], buffer[7]]) as usize;
    let first = u16::from_be_bytes([buffer[0], buffer[1]]);
    let is_control = first & CONTROL != 0;
    // Check the header before the payload has arrived. Otherwise, a false length could make the
    // server allocate much memory.
    if is_control && first & !CONTROL != VERSION {
        return Err(SpdyError::Protocol(
            "cannot decode a SPDY control frame: the frame has an unsupported protocol version",
        ));
    }
    let max_length = if is_control { MAX_CONTROL_PAYLOAD_BYTES } else { MAX_DATA_PAYLOAD_BYTES };
    if length > max_length {
        return Err(SpdyError::Protocol("frame too large"));
    }
    if buffer.len() < 8 + length {
        buffer.reserve(8 + length - buffer.len());
        return Ok(None);
    }
    let head = buffer.split_to(8);
    let mut payload = buffer.split_to(length).freeze();
    let fin = flags & FIN != 0;
    if !is_control {
        let id = u32::from_be_bytes([head[0], head[1], head[2], head[3]]) & ID_MASK;
        return Ok(Some(Frame::Data { id, fin, payload }));
    }
    let require_length = |payload: &Bytes, count: usize| {
        if payload.len() < count { Err(SpdyError::Protocol("frame too short")) } else { Ok(()) }
    };
    let kind = u16::from_be_bytes([head[2], head[3]]);
    Ok(Some(match kind {
        SYN_STREAM => {
            require_length(&payload, 10)?;
            let id = payload.get_u32() & ID_MASK;
            // Skip the unused fields for the associated stream id, the priority and the slot.
            payload.advance(6);
            Frame::SynStream { id, fin, block: payload }
        }
        SYN_REPLY => {
            require_length(&payload, 4)?;
            let id = payload.get_u32() & ID_MASK;
            Frame::SynReply { id, fin, block: payload }
        }
        RST_STREAM => {
            require_length(&payload, 8)?;
            Frame::Reset { id: payload.get_u32() & ID_MASK, status: payload.get_u32() }
        }
        PING => {
            require_length(&payload, 4)?;
            Frame::Ping { id: payload.get_u32() }
        }
        GOAWAY => {
            require_length(&payload, 8)?;
            Frame::GoAway
        }
        HEADERS => {
            require_length(&payload, 4)?;
            let id = payload.get_u32() & ID_MASK;
            Frame::Headers { id, fin, block: payload }
        }
        SETTINGS | WINDOW_UPDATE => Frame::Ignored,
        _ => return Err(SpdyError::Protocol("unknown frame type")),
    }))
}

/// Encodes `frame`, and appends its bytes to `out`.
pub(crate) fn encode(frame: &Frame, out: &mut BytesMut) {
    let flag = |fin: bool| if fin { FIN } else { 0 };
    match frame {
        Frame::SynStream { id, fin, block } => {
            put_control_header(out, SYN_STREAM, flag(*fin), 10 + block.len());
            out.put_u32(*id);
            out.put_bytes(0, 6);
            out.put_slice(block);
        }
        Frame::SynReply { id, fin, block } => {
            put_control_header(out, SYN_REPLY, flag(*fin), 4 + block.len());
            out.put_u32(*id);
            out.put_slice(block);
        }
        Frame::Headers { id, fin, block } => {
            put_control_header(out, HEADERS, flag(*fin), 4 + block.len());
            out.put_u32(*id);
            out.put_slice(block);
        }
        Frame::Reset { id, status } => {
            put_control_header(out, RST_STREAM, 0, 8);
            out.put_u32(*id);
            out.put_u32(*status);
        }
        Frame::Ping { id } => {
            put_control_header(out, PING, 0, 4);
            out.put_u32(*id);
        }
        Frame::GoAway => {
            put_control_header(out, GOAWAY, 0, 8);
            out.put_u64(0);
        }
        Frame::Ignored => {}
        Frame::Data { id, fin, payload } => {
            out.put_u32(*id & ID_MASK);
            out.put_u8(flag(*fin));
            put_length(out, payload.len());
            out.put_slice(payload);
        }
    }
}

fn put_control_header(out: &mut BytesMut, kind: u16, flags: u8, length: usize) {
    out.put_u16(CONTROL | VERSION);
    out.put_u16(kind);
    out.put_u8(flags);
    put_length(out, length);
}

/// Writes a frame's length as a 24-bit number. The length always fits, because senders split their
/// data into much smaller frames.
fn put_length(out: &mut BytesMut, length: usize) {
    debug_assert!(length < 1 << 24);
    out.put_uint(length as u64 & 0xff_ffff, 3);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_may_be_split_anywhere() {
        let block = Bytes::from_static(b"headers");
        let frames = [
            Frame::SynStream { id: 1, fin: false, block: block.clone() },
            Frame::SynReply { id: 1, fin: true, block: block.clone() },
            Frame::Headers { id: 3, fin: false, block },
            Frame::Data { id: 1, fin: false, payload: Bytes::from_static(b"hello") },
            Frame::Data { id: 1, fin: true, payload: Bytes::new() },
            Frame::Reset { id: 1, status: Reset::Cancel as u32 },
            Frame::Ping { id: 7 },
            Frame::GoAway,
        ];
        let mut wire = BytesMut::new();
        frames.iter().for_each(|frame| encode(frame, &mut wire));
        for cut in [1, 3, 8, 1000] {
            let mut buffer = BytesMut::new();
            let mut seen = Vec::new();
            for piece in wire.chunks(cut) {
                buffer.extend_from_slice(piece);
                while let Some(frame) = decode(&mut buffer).unwrap() {
                    seen.push(frame);
                }
            }
            assert_eq!(seen, frames, "pieces of {cut}");
            assert!(buffer.is_empty());
        }
    }

    #[test]
    fn invalid_frames_are_refused_by_their_header() {
        #[rustfmt::skip]
        let cases: [(&str, &[u8]); 7] = [
            ("version 2", &[0x80, 2, 0, 1, 0, 0, 0, 0]),
            ("unknown type", &[0x80, 3, 0, 99, 0, 0, 0, 0]),
            ("control too large", &[0x80, 3, 0, 1, 0, 0x10, 0, 0]),
            ("data too large", &[0, 0, 0, 1, 0, 0xff, 0xff, 0xff]),
            ("stream too short", &[0x80, 3, 0, 1, 0, 0, 0, 4, 0, 0, 0, 1]),
            ("reset too short", &[0x80, 3, 0, 3, 0, 0, 0, 4, 0, 0, 0, 1]),
            ("ping too short", &[0x80, 3, 0, 6, 0, 0, 0, 0]),
        ];
        for (name, bytes) in cases {
            assert!(decode(&mut BytesMut::from(bytes)).is_err(), "{name}");
        }
    }
}
