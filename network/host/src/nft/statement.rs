//! The statements and expressions of the rules that `nft` lists. [`super::expr`] builds the same
//! JSON for new rules.
//!
//! The language of nftables is large, and grows with each version. Whatever these types do not
//! describe is decoded as the variant `Other`. A reader must treat its effect as unknown.

use serde::Deserialize;
use serde_json::Value as Json;

/// One match or action of a rule.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Statement {
    /// A comparison, such as `tcp dport 22`.
    Match(Match),
    /// `KEY vmap DATA`, which looks up the verdict in a map.
    Vmap {
        /// The value that is looked up.
        key: Expr,
        /// The map, or its name after an `@`.
        data: Expr,
    },
    /// `reject`, with its options.
    Reject(Json),
    /// `queue`, with its options. It leaves the decision to a program.
    Queue(Json),
    /// An extension of iptables. Old versions of `nft` do not show which extension it is.
    Xt(Option<Extension>),
    /// `counter`.
    Counter(Counter),
    /// `log`, with its options.
    Log(Json),
    /// `limit`, `quota` or `ct count`. It matches while the traffic stays below a limit.
    #[serde(alias = "quota", alias = "ct count")]
    Limit {
        /// Whether the statement matches above the limit instead, as in `limit rate over`.
        #[serde(default, rename = "inv")]
        is_inverted: bool,
    },
    /// Another action that neither selects packets nor decides about them, with its options.
    #[serde(rename = "mangle", alias = "flow", alias = "last", alias = "ct helper")]
    Action(Json),
    /// An action for which `nft` has no JSON form, in the text syntax.
    #[serde(untagged)]
    Text(String),
    /// A verdict, such as `accept`.
    #[serde(untagged)]
    Verdict(Verdict),
    /// Any other statement.
    #[serde(untagged)]
    Other(Json),
}

impl Statement {
    /// Decodes a statement that [`super::expr`] has built.
    pub fn from_json(json: &Json) -> Self {
        Self::deserialize(json).unwrap_or_else(|_| Self::Other(json.clone()))
    }

    /// Returns the comparison, if this statement is one.
    pub fn as_match(&self) -> Option<&Match> {
        match self {
            Self::Match(comparison) => Some(comparison),
            _ => None,
        }
    }

    /// Returns the name of the chain, if this statement is `jump CHAIN`.
    pub fn jump_target(&self) -> Option<&str> {
        match self {
            Self::Verdict(Verdict::Jump { target }) => Some(target.as_str()),
            _ => None,
        }
    }

    /// Returns the number of counted packets, if this statement is a counter.
    pub fn packets(&self) -> Option<u64> {
        match self {
            Self::Counter(Counter::Anonymous { packets }) => Some(*packets),
            _ => None,
        }
    }

    /// Returns whether `word` is part of any name or value in this statement.
    pub fn mentions(&self, word: &str) -> bool {
        match self {
            Self::Match(Match { left, right, .. }) => left.mentions(word) || right.mentions(word),
            Self::Vmap { key, data } => key.mentions(word) || data.mentions(word),
            Self::Xt(extension) => extension.as_ref().is_some_and(|xt| xt.name.contains(word)),
            Self::Text(text) => text.contains(word),
            Self::Verdict(verdict) => verdict.mentions(word),
            Self::Reject(json)
            | Self::Queue(json)
            | Self::Log(json)
            | Self::Action(json)
            | Self::Counter(Counter::Other(json))
            | Self::Other(json) => json.to_string().contains(word),
            Self::Counter(Counter::Anonymous { .. }) | Self::Limit { .. } => false,
        }
    }
}

/// The comparison `LEFT OP RIGHT`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct Match {
    /// The field of the packet that is compared.
    pub left: Expr,
    /// The operator, such as `==`, `!=` or `in`.
    #[serde(default)]
    pub op: String,
    /// The value to compare with.
    pub right: Expr,
}

/// Says what happens to a packet next.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// The packet passes this base chain.
    Accept,
    /// The packet is discarded.
    Drop,
    /// The evaluation goes on.
    Continue,
    /// The packet leaves this chain.
    Return,
    /// The packet enters another chain, and can return to the next rule.
    Jump {
        /// The name of the other chain.
        target: String,
    },
    /// The packet enters another chain, and does not return to this chain.
    Goto {
        /// The name of the other chain.
        target: String,
    },
}

impl Verdict {
    fn mentions(&self, word: &str) -> bool {
        matches!(self, Self::Jump { target } | Self::Goto { target } if target.contains(word))
    }
}

/// An extension of iptables, which is a match or a target.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Extension {
    /// The extension's name, such as `conntrack` or `REJECT`.
    #[serde(default)]
    pub name: String,
}

/// The counter of a rule, or of an element of a set.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(untagged)]
pub enum Counter {
    /// A counter that belongs to this rule or element alone.
    Anonymous {
        /// The number of counted packets.
        packets: u64,
    },
    /// A counter without numbers, such as a reference to a named counter.
    Other(Json),
}

/// A field of a packet, or a value to compare it with.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Expr {
    /// `meta KEY`, which reads metadata of the packet.
    Meta {
        /// The name of the metadata, such as `iifname`.
        key: String,
    },
    /// `ct KEY`, which reads the packet's conntrack entry.
    Ct {
        /// The name of the entry's field, such as `state`.
        key: String,
    },
    /// `PROTOCOL FIELD`, which reads a header of the packet.
    Payload {
        /// The header's protocol, such as `tcp`.
        protocol: String,
        /// The name of the field, such as `dport`.
        field: String,
    },
    /// `fib FLAGS RESULT`, which looks up a route.
    Fib {
        /// The fields of the packet that are looked up, such as `saddr`.
        flags: Option<Names>,
        /// The property of the route that is returned, such as `type`.
        result: String,
    },
    /// `A . B`, which joins several values into one key.
    Concat(Vec<Expr>),
    /// `{ A, B }`, an anonymous set or map.
    Set(Vec<Expr>),
    /// `FIRST-LAST`.
    Range(Box<[Expr; 2]>),
    /// `ADDRESS/LENGTH`.
    Prefix {
        /// The address of the network.
        addr: String,
        /// The prefix length.
        len: u8,
    },
    /// An element of a set that has options, such as a timeout.
    Elem {
        /// The element itself.
        val: Box<Expr>,
        /// The element's counter.
        counter: Option<Counter>,
    },
    /// `A & B`.
    #[serde(rename = "&")]
    And(Vec<Expr>),
    /// `A | B`.
    #[serde(rename = "|")]
    Or(Vec<Expr>),
    /// A number.
    #[serde(untagged)]
    Number(u64),
    /// `exists` or `missing`.
    #[serde(untagged)]
    Bool(bool),
    /// A name, an address, or the name of a set after an `@`.
    #[serde(untagged)]
    Text(String),
    /// A list of flags, or the key and the value of a map's element.
    #[serde(untagged)]
    List(Vec<Expr>),
    /// The value of an element in a verdict map.
    #[serde(untagged)]
    Verdict(Verdict),
    /// Any other expression.
    #[serde(untagged)]
    Other(Json),
}

impl Expr {
    /// Returns the text, if this expression is a name or an address.
    pub fn as_text(&self) -> Option<&str> {
        match self {
            Self::Text(text) => Some(text.as_str()),
            _ => None,
        }
    }

    /// Returns the key, if this expression is `meta KEY`.
    pub fn meta_key(&self) -> Option<&str> {
        match self {
            Self::Meta { key } => Some(key.as_str()),
            _ => None,
        }
    }

    /// Returns the name of the field, if this expression reads a header of the packet.
    pub fn header_field(&self) -> Option<&str> {
        match self {
            Self::Payload { field, .. } => Some(field.as_str()),
            _ => None,
        }
    }

    /// For a set's element of the form `A . B counter`, returns the parts of the key and the number
    /// of counted packets.
    pub fn counted_key(&self) -> Option<(&[Expr], u64)> {
        let Self::Elem { val, counter: Some(Counter::Anonymous { packets }) } = self else {
            return None;
        };
        let Self::Concat(parts) = &**val else { return None };
        Some((parts.as_slice(), *packets))
    }

    fn mentions(&self, word: &str) -> bool {
        match self {
            Self::Meta { key: text } | Self::Ct { key: text } | Self::Text(text) => {
                text.contains(word)
            }
            Self::Payload { protocol, field } => protocol.contains(word) || field.contains(word),
            Self::Fib { flags, .. } => flags.as_ref().is_some_and(|flags| flags.mentions(word)),
            Self::Concat(parts)
            | Self::Set(parts)
            | Self::And(parts)
            | Self::Or(parts)
            | Self::List(parts) => parts.iter().any(|part| part.mentions(word)),
            Self::Range(ends) => ends.iter().any(|end| end.mentions(word)),
            Self::Elem { val, .. } => val.mentions(word),
            Self::Verdict(verdict) => verdict.mentions(word),
            Self::Other(json) => json.to_string().contains(word),
            Self::Prefix { .. } | Self::Number(_) | Self::Bool(_) => false,
        }
    }
}

/// A list of flags or interfaces. `nft` prints a list with one name as a plain string.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(untagged)]
pub enum Names {
    /// A single name.
    One(String),
    /// Any number of names.
    Many(Vec<String>),
    /// A value that contains no names.
    Other(Json),
}

impl Names {
    /// Returns the names.
    pub fn as_slice(&self) -> &[String] {
        match self {
            Self::One(name) => std::slice::from_ref(name),
            Self::Many(names) => names,
            Self::Other(_) => &[],
        }
    }

    /// Returns whether `word` is part of one of the names.
    pub fn mentions(&self, word: &str) -> bool {
        self.as_slice().iter().any(|name| name.contains(word))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::nft::expr::{header, jump, matches, verdict};

    #[test]
    fn statements_are_decoded() {
        let dport = Expr::Payload { protocol: "tcp".into(), field: "dport".into() };
        let to_ssh = Match { left: dport.clone(), op: "==".into(), right: Expr::Number(22) };
        let entry = Expr::List(vec![Expr::Number(22), Expr::Verdict(Verdict::Drop)]);
        let map = json!({"key": header("tcp", "dport"), "data": {"set": [[22, verdict("drop")]]}});
        let cases = [
            (verdict("accept"), Statement::Verdict(Verdict::Accept)),
            (jump("a"), Statement::Verdict(Verdict::Jump { target: "a".into() })),
            (matches(header("tcp", "dport"), "==", 22), Statement::Match(to_ssh)),
            (json!({"vmap": map}), Statement::Vmap { key: dport, data: Expr::Set(vec![entry]) }),
            (verdict("reject"), Statement::Reject(Json::Null)),
            (verdict("xt"), Statement::Xt(None)),
            (json!({"ct count": {"val": 5, "inv": true}}), Statement::Limit { is_inverted: true }),
            (json!({"limit": {"rate": 5}}), Statement::Limit { is_inverted: false }),
            (json!({"counter": "web"}), Statement::Counter(Counter::Other(json!("web")))),
            (json!({"last": null}), Statement::Action(Json::Null)),
        ];
        for (json, expected) in cases {
            assert_eq!(Statement::deserialize(&json).unwrap(), expected, "{json}");
        }
    }

    #[test]
    fn unknown_forms_are_kept_as_they_are() {
        for json in [json!({"tproxy": {"port": 1}}), json!({"limit": "named"}), json!({"match": 1})]
        {
            assert_eq!(Statement::deserialize(&json).unwrap(), Statement::Other(json));
        }
        let raw_field = json!({"payload": {"base": "th", "offset": 96, "len": 24}});
        assert_eq!(Expr::deserialize(&raw_field).unwrap(), Expr::Other(raw_field));
    }

    #[test]
    fn a_name_that_is_also_a_keyword_stays_text() {
        for name in ["drop", "set", "meta"] {
            assert_eq!(Expr::deserialize(&json!(name)).unwrap(), Expr::Text(name.into()));
        }
    }

    #[test]
    fn an_element_has_a_key_and_a_counter() {
        let counter = json!({"packets": 3, "bytes": 180});
        let element = json!({"elem": {"val": {"concat": ["10.0.0.1", 80]}, "counter": counter}});
        let element = Expr::deserialize(&element).unwrap();
        let key = [Expr::Text("10.0.0.1".into()), Expr::Number(80)];
        assert_eq!(element.counted_key(), Some((&key[..], 3)));
    }
}
