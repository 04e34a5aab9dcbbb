//! Settings of response compression.

/// ingress-nginx's types, and those of SOAP.
const DEFAULT_MEDIA_TYPES: &str = "text/html text/plain text/css text/javascript text/xml text/x-component \
    application/json application/xml *+json *+xml application/javascript \
    application/x-javascript application/vnd.ms-fontobject application/x-font-ttf \
    font/opentype image/x-icon";

/// Compresses responses with gzip.
#[derive(Clone, Debug)]
pub struct Compression {
    pub(crate) level: u32,
    pub(crate) min_bytes: u64,
    types: Option<String>,
}

impl Compression {
    /// Takes a level from 0 (off) to 9, the smallest body, and media types between spaces, each
    /// with at most one `*`. The defaults are 1, 256 and the usual types of text.
    pub fn new(level: Option<u32>, min_bytes: Option<u64>, types: Option<&str>) -> Self {
        Self {
            level: level.unwrap_or(1).min(9),
            min_bytes: min_bytes.unwrap_or(256),
            types: types.map(str::to_ascii_lowercase),
        }
    }

    pub(crate) fn applies_to_content_type(&self, content_type: &str) -> bool {
        let media_type =
            content_type.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
        let matches = |pattern: &str| match pattern.split_once('*') {
            Some((start, end)) => media_type.starts_with(start) && media_type.ends_with(end),
            None => pattern == media_type,
        };
        // An event stream would hold an encoder for hours, and gRPC has its own compression.
        !["text/event-stream", "application/grpc*"].into_iter().any(matches)
            && self.types.as_deref().unwrap_or(DEFAULT_MEDIA_TYPES).split_whitespace().any(matches)
    }
}
