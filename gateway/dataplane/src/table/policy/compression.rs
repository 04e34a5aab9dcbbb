//! Settings of response compression.

/// The media types that are compressed by default: those that ingress-nginx compresses, and those
/// that SOAP uses.
const DEFAULT_MEDIA_TYPES: &str = "text/html text/plain text/css text/javascript text/xml text/x-component \
    application/json application/xml *+json *+xml application/javascript \
    application/x-javascript application/vnd.ms-fontobject application/x-font-ttf \
    font/opentype image/x-icon";

/// The settings for compressing responses with gzip.
#[derive(Clone, Debug)]
pub struct Compression {
    pub(crate) level: u32,
    pub(crate) min_bytes: u64,
    types: Option<String>,
}

impl Compression {
    /// Creates compression settings.
    ///
    /// - `level` is the gzip level from 0 (off) to 9. The default is 1.
    /// - `min_bytes` is the size of the smallest body that is compressed. The default is 256.
    /// - `types` lists media types, separated by spaces. Each may contain one `*`. The default is
    ///   the usual text types.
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
        // Never compress event streams, because each would occupy an encoder for hours. Never
        // compress gRPC either, because it has its own compression.
        !["text/event-stream", "application/grpc*"].into_iter().any(matches)
            && self.types.as_deref().unwrap_or(DEFAULT_MEDIA_TYPES).split_whitespace().any(matches)
    }
}
