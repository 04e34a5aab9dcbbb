//! Decodes text files in the encodings that common editors and shells produce.

use encoding_rs::{Encoding, UTF_8};

use crate::yaml::Error;

/// Decodes a text in UTF-8, or in UTF-16 with a byte order mark, which PowerShell's `>` writes. The
/// byte order mark is removed.
pub fn decode(bytes: &[u8]) -> Result<String, Error> {
    let (text, encoding, is_malformed) = UTF_8.decode(bytes);
    if !is_malformed {
        return Ok(text.into_owned());
    }
    if encoding != UTF_8 {
        let why = "the text begins with a UTF-16 byte order mark, but is not valid UTF-16";
        return Err(Error::new(1, why));
    }
    Err(Error {
        hint: Some("save the file as UTF-8, or retype the special character".into()),
        ..Error::at_byte_offset(bytes, Encoding::utf8_valid_up_to(bytes), "invalid UTF-8")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn byte_order_marks_select_the_encoding() {
        let text = "kind: Ä😀\n";
        let utf16 = |mark: [u8; 2], bytes: fn(u16) -> [u8; 2]| {
            let text = text.encode_utf16().flat_map(bytes);
            mark.into_iter().chain(text).collect::<Vec<u8>>()
        };
        let with_mark = format!("\u{feff}{text}").into_bytes();
        for bytes in [
            text.into(),
            with_mark,
            utf16([0xff, 0xfe], u16::to_le_bytes),
            utf16([0xfe, 0xff], u16::to_be_bytes),
        ] {
            assert_eq!(decode(&bytes).unwrap(), text);
        }
    }

    #[test]
    fn bytes_that_are_not_text_are_an_error_with_the_cause() {
        let cases: [(&[u8], &str); 4] = [
            (b"\xff\xfea", "not valid UTF-16"),
            (b"\xff\xfe\x00\xd8", "not valid UTF-16"),
            (b"a: \xe4", "line 1: invalid UTF-8 (save the file as UTF-8"),
            (b"\xef\xbb\xbfa:\n b: \xe4\nc:", "line 2: invalid UTF-8"),
        ];
        for (bytes, cause) in cases {
            let error = decode(bytes).unwrap_err().to_string();
            assert!(error.contains(cause), "{bytes:?}: {error}");
        }
    }
}
