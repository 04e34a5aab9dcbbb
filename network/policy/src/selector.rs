//! Labels and label selectors in a compact form. Their size matters, because every node keeps the
//! labels of all pods and the selectors of all policies in memory.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use serde::Deserialize;
use serde_json::Value;

/// The labels of a Kubernetes object, as a list of key-value pairs that is sorted by key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(from = "LabelsInJson")]
pub(crate) struct Labels(Box<[(Box<str>, Box<str>)]>);

/// Labels as an object has them. A value that is null counts as empty.
type LabelsInJson = BTreeMap<Box<str>, Option<Box<str>>>;

impl From<LabelsInJson> for Labels {
    fn from(labels: LabelsInJson) -> Self {
        Self(labels.into_iter().map(|(key, value)| (key, value.unwrap_or_default())).collect())
    }
}

impl Labels {
    pub(crate) fn single(key: &str, value: &str) -> Self {
        Self([(key.into(), value.into())].into())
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
    /// Reads the selector with which a policy selects its pods. A selector that is missing or
    /// cannot be decoded matches everything, so that no pod escapes the policy.
    pub fn read(selector: &Value) -> Self {
        Self::new(LabelSelector::deserialize(selector).ok().as_ref())
    }

    /// Converts a label selector of the API. A missing selector matches everything.
    pub(crate) fn new(selector: Option<&LabelSelector>) -> Self {
        let Some(selector) = selector else { return Self::default() };
        let mut requirements = Vec::new();
        for (key, value) in selector.match_labels.iter().flatten() {
            requirements.push(LabelRequirement {
                key: key.as_str().into(),
                values: [value.as_str().into()].into(),
                negated: false,
            });
        }
        for expression in selector.match_expressions.iter().flatten() {
            let values = expression.values.iter().flatten();
            requirements.push(LabelRequirement {
                key: expression.key.as_str().into(),
                values: values.map(|value| Box::<str>::from(value.as_str())).collect(),
                negated: matches!(expression.operator.as_str(), "NotIn" | "DoesNotExist"),
            });
        }
        Self(requirements.into())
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
