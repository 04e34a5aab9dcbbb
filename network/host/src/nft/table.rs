//! Builds the commands that change one nftables table, in `nft`'s JSON format.

use serde_json::{Value as Json, json};
use skiff_util::ip::Family;

/// The point in the kernel's packet path at which an nftables base chain runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Hook {
    /// The type of the chain, which is `filter` or `nat`.
    pub kind: &'static str,
    /// The name of the netfilter hook, such as `prerouting` or `output`.
    pub hook: &'static str,
    /// The chain's priority. Among the chains at one hook, a lower number runs earlier.
    pub priority: i32,
}

/// An nftables rule, which consists of statements from [`super::expr`] and an optional comment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rule {
    /// The rule's matches and actions, in the order in which the kernel evaluates them.
    pub statements: Vec<Json>,
    /// The rule's comment, which `nft list` shows.
    pub comment: Option<String>,
}

impl From<Vec<Json>> for Rule {
    fn from(statements: Vec<Json>) -> Self {
        Self { statements, comment: None }
    }
}

impl Rule {
    /// Builds the rule `return comment "TEXT"`. Its purpose is to store `text` in the kernel, where
    /// a restarted agent can read it.
    pub fn note(text: String) -> Self {
        Self { statements: vec![super::expr::verdict("return")], comment: Some(text) }
    }
}

/// Identifies an nftables table. The methods only build commands, which [`super::apply`] runs.
#[derive(Debug, Clone, Copy)]
pub struct Table<'a> {
    /// The table's nftables family: `ip` for IPv4, `ip6` for IPv6, or `inet` for both.
    pub family: &'a str,
    /// The table's name, which is unique within its nftables family.
    pub name: &'a str,
}

impl<'a> Table<'a> {
    /// Identifies the table called `name` that handles the packets of one IP family.
    pub fn of(family: Family, name: &'a str) -> Self {
        Self { family: family.nft(), name }
    }

    /// Builds an nftables command that acts on the whole table, such as `add table` or
    /// `delete table`. `verb` is the command's first word.
    pub fn itself(self, verb: &str) -> Json {
        json!({verb: {"table": {"family": self.family, "name": self.name}}})
    }

    /// Builds the commands that replace the table with an empty table. They start with an `add`,
    /// because `delete` would fail if the table did not exist.
    ///
    /// A packet that passes at that moment can miss the rules. [`super::load_table`] avoids this.
    pub fn renew(self) -> Vec<Json> {
        ["add", "delete", "add"].map(|verb| self.itself(verb)).into()
    }

    /// Builds an nftables command for a chain, set or other part of this table, in the form
    /// `VERB KIND TABLE FIELDS`. For example, to add a set, `verb` is `add`, `kind` is `set`, and
    /// `fields` has the set's name and type.
    pub fn command(self, verb: &str, kind: &str, mut fields: Json) -> Json {
        if let Some(fields) = fields.as_object_mut() {
            fields.insert("family".into(), self.family.into());
            fields.insert("table".into(), self.name.into());
        }
        // Avoid `json!` here, because it would copy `fields`, which may contain thousands of
        // elements.
        Json::from_iter([(verb, Json::from_iter([(kind, fields)]))])
    }

    /// Builds the command `VERB KIND TABLE NAME` for an object that is identified by its name
    /// alone, such as `flush chain`.
    pub fn named(self, verb: &str, kind: &str, name: &str) -> Json {
        self.command(verb, kind, json!({"name": name}))
    }

    /// Builds the command `add chain TABLE NAME`. If `hook` is given, the chain is a base chain
    /// whose default policy is to accept packets.
    pub fn add_chain(self, name: &str, hook: Option<Hook>) -> Json {
        let Some(Hook { kind, hook, priority }) = hook else {
            return self.named("add", "chain", name);
        };
        let fields =
            json!({"name": name, "type": kind, "hook": hook, "prio": priority, "policy": "accept"});
        self.command("add", "chain", fields)
    }

    /// Builds the command that puts `rule` into `chain`. The verb `add` appends the rule, and the
    /// verb `insert` puts it first.
    pub fn rule(self, verb: &str, chain: &str, rule: &Rule) -> Json {
        let mut fields = json!({"chain": chain, "expr": rule.statements});
        if let Some(fields) = fields.as_object_mut()
            && let Some(comment) = &rule.comment
        {
            fields.insert("comment".into(), comment.as_str().into());
        }
        self.command(verb, "rule", fields)
    }

    /// Builds the command `VERB element TABLE SET { ELEMENTS }`, which adds or deletes elements of
    /// a set. `elements` must not be empty, because `nft` rejects an empty list.
    pub fn elements(self, verb: &str, set: &str, elements: Vec<Json>) -> Json {
        self.command(
            verb,
            "element",
            Json::from_iter([("name", Json::from(set)), ("elem", elements.into())]),
        )
    }
}
