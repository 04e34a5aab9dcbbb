//! Reads and writes the trace context in HTTP headers.
//!
//! The supported headers are W3C's `traceparent`, and Zipkin's `b3` and `x-b3-…`.

use http::{HeaderMap, HeaderValue};

const W3C_TRACEPARENT: &str = "traceparent";
const B3: &str = "b3";
const B3_TRACE: &str = "x-b3-traceid";
const B3_SPAN: &str = "x-b3-spanid";
const B3_SAMPLED: &str = "x-b3-sampled";

/// The IDs that place a span in its trace: those of the trace, the parent span and the span itself.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct SpanIds {
    pub(super) trace: u128,
    pub(super) parent: Option<u64>,
    pub(super) span: u64,
}

pub(super) fn has_trace_headers(headers: &HeaderMap) -> bool {
    [W3C_TRACEPARENT, B3, B3_TRACE, B3_SAMPLED].into_iter().any(|name| headers.contains_key(name))
}

/// Starts a new trace by setting the header `traceparent`. Returns the IDs of the first span if the
/// trace is sampled.
///
/// A trace that is not sampled gets the header too, so that no later hop makes the sampling
/// decision again.
pub(super) fn start_trace(headers: &mut HeaderMap, is_sampled: bool) -> Option<SpanIds> {
    let trace = rand::random::<u128>().max(1);
    let span = random_span_id();
    set_header(
        headers,
        W3C_TRACEPARENT,
        format!("00-{trace:032x}-{span:016x}-0{}", u8::from(is_sampled)),
    );
    is_sampled.then_some(SpanIds { trace, parent: None, span })
}

pub(super) fn random_span_id() -> u64 {
    rand::random::<u64>().max(1)
}

/// Adds `span` to the request's existing trace. It becomes the parent span in each trace header
/// that is valid and sampled. Other trace headers are not changed.
///
/// Returns the IDs from the first header that was changed, or `None` if no header was changed.
pub(super) fn join_trace(headers: &mut HeaderMap, span: u64) -> Option<SpanIds> {
    // Update the trace headers of all three formats: W3C's `traceparent`, Zipkin's single `b3`
    // header and Zipkin's `x-b3-*` headers. The next server may read any of them.
    let from_w3c = add_span_to_traceparent_header(headers, span);
    let from_b3_single = add_span_to_b3_header(headers, span);
    let from_b3_multiple = add_span_to_x_b3_headers(headers, span);
    from_w3c.or(from_b3_single).or(from_b3_multiple)
}

fn add_span_to_traceparent_header(headers: &mut HeaderMap, span: u64) -> Option<SpanIds> {
    let ["00", trace, parent, flags] = dash_separated_fields(headers, W3C_TRACEPARENT)[..] else {
        return None;
    };
    let is_sampled = trace.len() == 32 && parse_hex(flags, &[2])? & 1 == 1;
    let ids = parse_span_ids(trace, parent, span).filter(|_| is_sampled)?;
    let value = format!("00-{trace}-{span:016x}-{flags}");
    set_header(headers, W3C_TRACEPARENT, value);
    Some(ids)
}

fn add_span_to_b3_header(headers: &mut HeaderMap, span: u64) -> Option<SpanIds> {
    let [trace, parent, state @ ("1" | "d"), ..] = dash_separated_fields(headers, B3)[..] else {
        return None;
    };
    let ids = parse_span_ids(trace, parent, span)?;
    let value = format!("{trace}-{span:016x}-{state}-{parent}");
    set_header(headers, B3, value);
    Some(ids)
}

fn add_span_to_x_b3_headers(headers: &mut HeaderMap, span: u64) -> Option<SpanIds> {
    let mut states = [B3_SAMPLED, "x-b3-flags"]
        .into_iter()
        .filter_map(|name| single_header_value(headers, name));
    states.find(|state| matches!(*state, "1" | "true"))?;
    let parent = single_header_value(headers, B3_SPAN)?.to_owned();
    let ids = parse_span_ids(single_header_value(headers, B3_TRACE)?, &parent, span)?;
    set_header(headers, B3_SPAN, format!("{span:016x}"));
    set_header(headers, "x-b3-parentspanid", parent);
    Some(ids)
}

fn parse_span_ids(trace: &str, parent: &str, span: u64) -> Option<SpanIds> {
    let trace = parse_hex(trace, &[16, 32])?;
    let parent = parse_hex(parent, &[16])? as u64;
    (trace != 0 && parent != 0).then_some(SpanIds { trace, parent: Some(parent), span })
}

/// Parses a lower-case hexadecimal number. Returns `None` unless the number of digits is one of
/// `lengths`.
fn parse_hex(text: &str, lengths: &[usize]) -> Option<u128> {
    let is_lower_case_hex = text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    u128::from_str_radix(text, 16)
        .ok()
        .filter(|_| is_lower_case_hex && lengths.contains(&text.len()))
}

fn dash_separated_fields<'a>(headers: &'a HeaderMap, name: &str) -> Vec<&'a str> {
    single_header_value(headers, name).into_iter().flat_map(|value| value.splitn(5, '-')).collect()
}

/// Returns the header's value, or `None` if the header is missing, is repeated or is not text.
fn single_header_value<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    let mut values = headers.get_all(name).into_iter();
    values.next().filter(|_| values.next().is_none())?.to_str().ok()
}

fn set_header(headers: &mut HeaderMap, name: &'static str, value: String) {
    if let Ok(value) = HeaderValue::try_from(value) {
        headers.insert(name, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses headers from a text of the form `name=value …`. The letters `T`, `P` and `S` are
    /// replaced by a trace ID, a parent ID and a span ID, and `Z` by an ID of zeros.
    fn parse_headers(text: &str) -> HeaderMap {
        let ids = [('T', 0xa, 32), ('P', 0xb, 16), ('S', 0xc, 16), ('Z', 0, 16)];
        let text = ids.iter().fold(text.to_owned(), |text, &(letter, id, width)| {
            text.replace(letter, &format!("{id:0width$x}"))
        });
        let pairs = text.split(' ').filter_map(|pair| pair.split_once('='));
        pairs.map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect()
    }

    #[test]
    fn only_valid_sampled_contexts_change() {
        for (before, after) in [
            ("traceparent=00-T-P-03 b3=T-P-1", Some("traceparent=00-T-S-03 b3=T-S-1-P")),
            (
                "x-b3-traceid=T x-b3-spanid=P x-b3-sampled=1",
                Some("x-b3-traceid=T x-b3-spanid=S x-b3-sampled=1 x-b3-parentspanid=P"),
            ),
            ("traceparent=00-T-P-00 b3=0 x-b3-traceid=T x-b3-spanid=P", None),
            ("traceparent=00-T-Z-01", None),
            ("traceparent=00-P-P-01", None),
            ("traceparent=00-T-P-+1", None),
            ("traceparent=00-T-P-01-x", None),
            ("traceparent=00-T-P-01 traceparent=00-T-P-01", None),
        ] {
            let mut edited = parse_headers(before);
            let expected = after.map(|_| SpanIds { trace: 0xa, parent: Some(0xb), span: 0xc });
            assert_eq!(join_trace(&mut edited, 0xc), expected, "{before}");
            assert_eq!(edited, parse_headers(after.unwrap_or(before)), "{before}");
        }
    }
}
