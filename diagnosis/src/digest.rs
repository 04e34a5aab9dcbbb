//! A short summary (digest) that replaces a value of a ConfigMap or Secret in memory.
//!
//! Long values, such as files, and the values of Secrets are not kept.

use std::hash::{DefaultHasher, Hasher};

use base64::prelude::{BASE64_STANDARD, Engine};
use serde::Deserialize;

/// Maximum length in bytes of a ConfigMap or Secret value that is checked for mistakes, such as a
/// stray newline. A longer value is probably a file, not a password.
const MAX_SHORT_VALUE_BYTES: usize = 512;

/// A short summary of one value of a ConfigMap or Secret. It contains enough to detect a change of
/// the value, or a common mistake in it.
#[derive(Deserialize)]
#[serde(from = "String")]
pub(crate) struct Digest {
    /// A hash of the value, which shows whether the value has changed.
    pub(crate) hash: u64,
    /// Whether the value is the base64 encoding of one line that ends with a newline. This happens
    /// if a user encodes a password with `echo` instead of `echo -n`.
    pub(crate) has_stray_newline: bool,
    /// The text of the summarized ConfigMap value. This field is empty if the value is long or
    /// belongs to a Secret.
    pub(crate) text: String,
}

impl From<String> for Digest {
    fn from(value: String) -> Self {
        let mut hasher = DefaultHasher::new();
        hasher.write(value.as_bytes());
        let text = if value.len() <= MAX_SHORT_VALUE_BYTES { value } else { String::new() };
        let decoded = BASE64_STANDARD.decode(&text).ok();
        let line = decoded.as_ref().and_then(|bytes| bytes.strip_suffix(b"\n"));
        Self {
            hash: hasher.finish(),
            has_stray_newline: line.is_some_and(|line| !line.contains(&b'\n')),
            text,
        }
    }
}
