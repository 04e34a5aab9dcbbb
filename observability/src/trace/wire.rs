//! States and stages in the JSON of a trace.
//!
//! Released clients refuse unknown values. So a newer value is sent as its nearest released one,
//! with a flag beside it.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{Stage, State};

/// Defines a module for serde's `with`, which sends `$new` as `$released` and sets `$flag`.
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
// Scripts wait for `Done`, and some facts never arrive.
flagged!(trace_state, state: State, Unchecked => Done + unchecked);
