//! Commands that change one table, in nft's JSON.

use serde_json::{Value as Json, json};
use skiff_ip::Family;

/// Hook of a base chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Hook {
    /// `filter` or `nat`.
    pub kind: &'static str,
    /// `prerouting`, `output`, …
    pub hook: &'static str,
    /// Its priority at the hook.
    pub priority: i32,
}

/// A rule: statements from [`super::expr`], and a comment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rule {
    /// The statements.
    pub statements: Vec<Json>,
    /// Shown by `nft list`.
    pub comment: Option<String>,
}

impl From<Vec<Json>> for Rule {
    fn from(statements: Vec<Json>) -> Self {
        Self { statements, comment: None }
    }
}

impl Rule {
    /// `return comment "TEXT"`: keeps a text for as long as its table exists.
    pub fn note(text: String) -> Self {
        Self { statements: vec![super::expr::verdict("return")], comment: Some(text) }
    }
}

/// The identity of a table. Its methods only plan; [`super::apply`] runs their commands.
#[derive(Debug, Clone, Copy)]
pub struct Table<'a> {
    /// `ip`, `ip6` or `inet`.
    pub family: &'a str,
    /// Unique in its family.
    pub name: &'a str,
}

impl<'a> Table<'a> {
    /// The table for the packets of one IP family.
    pub fn of(family: Family, name: &'a str) -> Self {
        Self { family: family.nft(), name }
    }

    /// `VERB table TABLE`
    pub fn itself(self, verb: &str) -> Json {
        json!({verb: {"table": {"family": self.family, "name": self.name}}})
    }

    /// Leaves an empty table. The first `add` allows the `delete` where there is none.
    pub fn renew(self) -> Vec<Json> {
        ["add", "delete", "add"].map(|verb| self.itself(verb)).into()
    }

    /// `VERB KIND TABLE FIELDS`, such as `add set` with a name and a type.
    pub fn command(self, verb: &str, kind: &str, mut fields: Json) -> Json {
        if let Some(fields) = fields.as_object_mut() {
            fields.insert("family".into(), self.family.into());
            fields.insert("table".into(), self.name.into());
        }
        // `json!` would copy the fields, which may hold thousands of elements.
        Json::from_iter([(verb, Json::from_iter([(kind, fields)]))])
    }

    /// `VERB KIND TABLE NAME`, such as `flush chain`.
    pub fn named(self, verb: &str, kind: &str, name: &str) -> Json {
        self.command(verb, kind, json!({"name": name}))
    }

    /// `add chain TABLE NAME`, with a hook a base chain that accepts by default.
    pub fn add_chain(self, name: &str, hook: Option<Hook>) -> Json {
        let Some(Hook { kind, hook, priority }) = hook else {
            return self.named("add", "chain", name);
        };
        let fields =
            json!({"name": name, "type": kind, "hook": hook, "prio": priority, "policy": "accept"});
        self.command("add", "chain", fields)
    }

    /// `VERB rule TABLE CHAIN RULE`: `add` appends it, `insert` puts it first.
    pub fn rule(self, verb: &str, chain: &str, rule: &Rule) -> Json {
        let mut fields = json!({"chain": chain, "expr": rule.statements});
        if let (Some(fields), Some(comment)) = (fields.as_object_mut(), &rule.comment) {
            fields.insert("comment".into(), comment.as_str().into());
        }
        self.command(verb, "rule", fields)
    }

    /// `VERB element TABLE SET { ELEMENTS }`; nft refuses an empty list.
    pub fn elements(self, verb: &str, set: &str, elements: Vec<Json>) -> Json {
        self.command(
            verb,
            "element",
            Json::from_iter([("name", Json::from(set)), ("elem", elements.into())]),
        )
    }
}
