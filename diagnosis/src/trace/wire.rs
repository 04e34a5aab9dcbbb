//! Encodes the states and stages of a trace in JSON, in a form that released clients can still
//! read.
//!
//! Released clients reject enum values that they do not know. A newer value is therefore sent as
//! the most similar released value, together with a boolean field. Newer clients use this field to
//! restore the real value.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{Stage, State};

/// Defines a module for `#[serde(with = ...)]` that keeps an enum readable for older clients, which
/// do not know the variant `$new`. The module serializes `$new` as the older variant `$released`,
/// and sets the additional boolean field `$flag`. Newer clients see that field and restore `$new`.
macro_rules! flagged {
    ($module:ident, $field:ident: $type:ident, $new:ident => $released:ident + $flag:ident) => {
        pub(super) mod $module {
            use super::*;

            #[derive(Default, Serialize, Deserialize)]
            #[serde(default)]
            struct Sent {
                $field: $type,
                #[serde(skip_serializing_if = "std::ops::Not::not")]
                $flag: bool,
            }

            pub(crate) fn serialize<S: Serializer>(
                value: &$type,
                serializer: S,
            ) -> Result<S::Ok, S::Error> {
                let $flag = *value == $type::$new;
                let $field = if $flag { $type::$released } else { *value };
                Sent { $field, $flag }.serialize(serializer)
            }

            pub(crate) fn deserialize<'a, D: Deserializer<'a>>(from: D) -> Result<$type, D::Error> {
                let sent = Sent::deserialize(from)?;
                Ok(if sent.$flag { $type::$new } else { sent.$field })
            }
        }
    };
}

flagged!(stage, stage: Stage, Socket => Endpoint + socket);
flagged!(step_state, state: State, Unchecked => Waiting + unchecked);
// If the overall result of a report is `Unchecked` (some information is missing), older clients
// receive `Done`, not `Waiting`. Scripts wait for `Done`, and would wait forever if the information
// never becomes available.
flagged!(trace_state, state: State, Unchecked => Done + unchecked);
