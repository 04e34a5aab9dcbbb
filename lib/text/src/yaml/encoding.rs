//! Decodes text files in the encodings that common editors and shells produce.

use crate::yaml::Error;

/// Decodes a text in UTF-8, or in UTF-16 with a byte order mark, which PowerShell's `>` writes. The
/// byte order mark is removed.
pub fn decode(bytes: &[u8]) -> Result<String, Error> {
    let to_code_unit: fn([u8; 2]) -> u16 = match bytes {
        [0xff, 0xfe, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] => u16::from_be_bytes,
        _ => {
            let text = str::from_utf8(bytes).map_err(|error| Error {
                hint: Some("save the file as UTF-8, or retype the special character".into()),
                ..Error::at_byte_offset(bytes, error.valid_up_to(), "invalid UTF-8")
            })?;
            return Ok(text.strip_prefix('\u{feff}').unwrap_or(text).to_owned());
        }
    };
    let (pairs, odd_byte) = bytes[2..].as_chunks::<2>();
    let units: Vec<u16> = pairs.iter().copied().map(to_code_unit).collect();
    match String::from_utf16(&units) {
        Ok(text) if odd_byte.is_empty() => Ok(text),
        _ => Err(Error::new(
            1,
            "the text begins with a UTF-16 byte order mark, but is not valid UTF-16",
        )),
    }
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
        for bytes in [&b"\xff\xfea"[..], b"\xff\xfe\x00\xd8", b"a: \xe4"] {
            assert!(decode(bytes).is_err(), "{bytes:?}");
        }
    }
}
