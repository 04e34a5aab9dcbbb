//! Encodes the states and stages of a trace in the JSON that the manual shows.
//!
//! Scripts and clients rely on a fixed set of values in the fields `state` and `stage`. A finer
//! value is therefore sent as the most similar value of that set, together with a boolean field.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{Stage, State};

/// Defines a module for `#[serde(with = ...)]`, which sends the variant `$finer` as the variant
/// `$sent` and sets the boolean field `$flag`. Deserializing restores `$finer`.
macro_rules! flagged {
    ($module:ident, $field:ident: $type:ident, $finer:ident => $sent:ident + $flag:ident) => {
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
                let $flag = *value == $type::$finer;
                let $field = if $flag { $type::$sent } else { *value };
                Sent { $field, $flag }.serialize(serializer)
            }

            pub(crate) fn deserialize<'a, D: Deserializer<'a>>(from: D) -> Result<$type, D::Error> {
                let sent = Sent::deserialize(from)?;
                Ok(if sent.$flag { $type::$finer } else { sent.$field })
            }
        }
    };
}

flagged!(stage, stage: Stage, Socket => Endpoint + socket);
flagged!(step_state, state: State, Unchecked => Waiting + unchecked);
// If the overall result of a report is `Unchecked` (some information is missing), it is sent as
// `Done`, not as `Waiting`. Scripts wait for `Done`, and would wait forever if the information
// never becomes available.
flagged!(trace_state, state: State, Unchecked => Done + unchecked);
