//! Visits the keys of a JSON text in the order in which they are written.
//!
//! `serde_json::Value` keeps only the last of two equal keys, and it loses the order of the keys.
//! So a caller that reports repeated keys parses the text a second time with [`visit_keys`].

use std::collections::HashMap;
use std::fmt::{self, Write as _};

use serde::de::{self, DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};

use super::well_formed;

/// One occurrence of a key in a JSON object.
#[derive(Debug, Clone, Copy)]
pub struct Key<'a> {
    /// The key itself, such as `name`.
    pub name: &'a str,
    /// The key's path in Kubernetes' format, such as `spec.containers[0].name`.
    pub path: &'a str,
    /// How often the same key has occurred earlier in the same object.
    pub repetitions: usize,
}

/// What [`visit_keys`] does after it has visited a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AfterKey {
    /// Visit the keys inside the key's value.
    Enter,
    /// Skip the key's value.
    Skip,
    /// End the visit with an error that has the key's line.
    Fail,
}

/// Calls `visit` for each key in a sequence of JSON values. Fails at the first syntax error, or
/// when `visit` returns [`AfterKey::Fail`].
pub fn visit_keys(
    json: &[u8],
    visit: &mut dyn FnMut(Key<'_>) -> AfterKey,
) -> serde_json::Result<()> {
    let json = well_formed(json);
    let mut parser = serde_json::Deserializer::from_slice(&json);
    let mut visitor = KeyVisitor { path: String::new(), visit };
    while parser.end().is_err() {
        visitor.deserialize(&mut parser)?;
    }
    Ok(())
}

struct KeyVisitor<'a> {
    /// The path of the value that the parser reads next.
    path: String,
    visit: &'a mut dyn FnMut(Key<'_>) -> AfterKey,
}

impl<'de> DeserializeSeed<'de> for &mut KeyVisitor<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, parser: D) -> Result<(), D::Error> {
        parser.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for &mut KeyVisitor<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any JSON value")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<(), A::Error> {
        let parent_length = self.path.len();
        let mut counts: HashMap<String, usize> = HashMap::new();
        while let Some(name) = object.next_key::<String>()? {
            if parent_length > 0 {
                self.path.push('.');
            }
            self.path.push_str(&name);
            let repetitions = counts.get(&name).copied().unwrap_or(0);
            let after_key = (self.visit)(Key { name: &name, path: &self.path, repetitions });
            match after_key {
                AfterKey::Enter => object.next_value_seed(&mut *self)?,
                AfterKey::Skip => _ = object.next_value::<IgnoredAny>()?,
                AfterKey::Fail => return Err(de::Error::custom("the key is not allowed")),
            }
            counts.insert(name, repetitions + 1);
            self.path.truncate(parent_length);
        }
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        let parent_length = self.path.len();
        for index in 0_usize.. {
            let _ = write!(self.path, "[{index}]");
            let item = list.next_element_seed(&mut *self)?;
            self.path.truncate(parent_length);
            if item.is_none() {
                break;
            }
        }
        Ok(())
    }

    fn visit_bool<E>(self, _: bool) -> Result<(), E> {
        Ok(())
    }

    fn visit_i64<E>(self, _: i64) -> Result<(), E> {
        Ok(())
    }

    fn visit_u64<E>(self, _: u64) -> Result<(), E> {
        Ok(())
    }

    fn visit_f64<E>(self, _: f64) -> Result<(), E> {
        Ok(())
    }

    fn visit_str<E>(self, _: &str) -> Result<(), E> {
        Ok(())
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }
}
