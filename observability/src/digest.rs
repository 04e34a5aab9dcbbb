//! Stands for a value of a ConfigMap or Secret. Files and secret values are not kept.

use std::hash::{DefaultHasher, Hasher};

use base64::prelude::{BASE64_STANDARD, Engine};
use serde::Deserialize;

/// Longer values are files rather than passwords.
const MAX_SHORT_VALUE_BYTES: usize = 512;

#[derive(Deserialize)]
#[serde(from = "String")]
pub(crate) struct Digest {
    /// Tells versions of the value apart.
    pub(crate) hash: u64,
    /// Whether it is the base64 of one line with its line break, as `echo | base64` prints it.
    pub(crate) has_stray_newline: bool,
    /// A short value of a ConfigMap; otherwise empty.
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
