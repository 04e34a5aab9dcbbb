//! Labels and label selectors in a compact form. Their size matters, because every node keeps the
//! labels of all pods and the selectors of all policies in memory.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::{items_or_empty, str_or_empty};

/// The labels of a Kubernetes object, as a list of key-value pairs that is sorted by key.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Labels(Box<[(Box<str>, Box<str>)]>);

impl Labels {
    pub(crate) fn read(labels: &Value) -> Self {
        let pairs = labels.as_object().into_iter().flatten();
        let mut pairs: Box<[_]> =
            pairs.map(|(key, value)| (key.as_str().into(), str_or_empty(value).into())).collect();
        pairs.sort();
        Self(pairs)
    }
}

/// A collection of labels that a [`Selector`] can be matched against.
pub trait LabelMap {
    /// Returns the value of the label `key`, or `None` if there is no such label.
    fn label(&self, key: &str) -> Option<&str>;
}

impl LabelMap for BTreeMap<String, String> {
    fn label(&self, key: &str) -> Option<&str> {
        self.get(key).map(String::as_str)
    }
}

impl LabelMap for Labels {
    fn label(&self, key: &str) -> Option<&str> {
        let index = self.0.binary_search_by(|(known, _)| (**known).cmp(key)).ok()?;
        Some(&self.0[index].1)
    }
}

/// A label selector, which matches labels that meet all of its requirements. A selector without
/// requirements matches everything.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Selector(Box<[LabelRequirement]>);

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct LabelRequirement {
    key: Box<str>,
    /// The label values to compare with. The list is empty for the operators `Exists` and
    /// `DoesNotExist`.
    values: Box<[Box<str>]>,
    negated: bool,
}

impl Selector {
    /// Reads a label selector from JSON. A missing selector matches everything.
    pub fn read(selector: &Value) -> Self {
        let labels = Labels::read(&selector["matchLabels"]).0.into_iter();
        let labels = labels.map(|(key, value)| LabelRequirement {
            key,
            values: [value].into(),
            negated: false,
        });
        let expressions = items_or_empty(&selector["matchExpressions"]).iter().map(|expression| {
            LabelRequirement {
                key: str_or_empty(&expression["key"]).into(),
                values: items_or_empty(&expression["values"])
                    .iter()
                    .map(|value| str_or_empty(value).into())
                    .collect(),
                negated: matches!(str_or_empty(&expression["operator"]), "NotIn" | "DoesNotExist"),
            }
        });
        Self(labels.chain(expressions).collect())
    }

    /// Returns whether `labels` meet all requirements of this selector.
    pub fn matches(&self, labels: &impl LabelMap) -> bool {
        self.0.iter().all(|LabelRequirement { key, values, negated }| {
            let is_listed =
                |value| values.is_empty() || values.iter().any(|listed| &**listed == value);
            labels.label(key).is_some_and(is_listed) != *negated
        })
    }
}
