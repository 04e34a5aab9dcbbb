//! Compares a wrong value in a manifest with the values that exist, and words the correction.
//!
//! All advice about a wrong value comes from here, so that it always has the same form. If one
//! existing value is similar to the wrong value, the advice names only that value. Otherwise it
//! lists the few values that exist. These values may be unrelated to the wrong value, so the advice
//! then begins with a condition: "If you meant ...".

use std::collections::BTreeSet;

use crate::names::{is_typo, likeliest};

/// Maximum number of existing values that one correction lists.
const MAX_CHOICES: usize = 6;

/// A wrong value, and the existing values that could replace it.
#[derive(Debug)]
pub(super) struct Correction {
    wrong: String,
    /// The possible replacements. There is at least one.
    choices: Vec<String>,
    /// Whether `choices` is a single value that is so similar that the user probably meant it.
    pub(super) is_similar: bool,
}

impl Correction {
    /// Finds the replacements for `wrong`. Returns `None` if no other value exists.
    pub(super) fn find<'a>(
        wrong: &str,
        existing: impl IntoIterator<Item = &'a str>,
    ) -> Option<Self> {
        let mut existing = BTreeSet::from_iter(existing);
        existing.remove(wrong);
        if let Some(right) = likeliest(wrong, &existing) {
            return Some(Self::to(wrong, right));
        }
        let choices: Vec<String> = existing.into_iter().map(str::to_owned).collect();
        (!choices.is_empty()).then(|| Self { wrong: wrong.to_owned(), choices, is_similar: false })
    }

    /// Finds the existing value that is similar to `wrong`. Use this function if the other existing
    /// values would not help the user.
    pub(super) fn find_similar<'a>(
        wrong: &str,
        existing: impl IntoIterator<Item = &'a str>,
    ) -> Option<Self> {
        Self::find(wrong, existing).filter(|correction| correction.is_similar)
    }

    /// Finds the existing value that differs from `wrong` by a single typo. Use this function if
    /// `wrong` may be right, so that only strong evidence justifies a correction.
    pub(super) fn find_typo<'a>(
        wrong: &str,
        existing: impl IntoIterator<Item = &'a str>,
    ) -> Option<Self> {
        let right = existing.into_iter().find(|value| is_typo(wrong, value, 1))?;
        Some(Self::to(wrong, right))
    }

    /// Creates the correction of `wrong` to a value that the user probably meant.
    pub(super) fn to(wrong: &str, right: &str) -> Self {
        Self { wrong: wrong.to_owned(), choices: vec![right.to_owned()], is_similar: true }
    }

    /// Finds the replacements for the label `key=value`, which none of the `existing` labels
    /// equals. Returns `None` if no existing label has a similar key or the same value.
    pub(super) fn find_label(key: &str, value: &str, existing: &[(&str, &str)]) -> Option<Self> {
        let wrong = format!("{key}={value}");
        let right_key = find_meant_key(key, value, existing)?;
        let labels = existing.iter().filter(|(existing_key, _)| *existing_key == right_key);
        let values: Vec<&str> = labels.map(|(_, existing_value)| *existing_value).collect();
        if values.contains(&value) {
            return Some(Self::to(&wrong, &format!("{right_key}={value}")));
        }

        let of_value = Self::find(value, values)?;
        let choices = of_value.choices.iter().map(|choice| format!("{right_key}={choice}"));
        Some(Self { wrong, choices: choices.collect(), is_similar: of_value.is_similar })
    }

    /// Tells the user to make the correction in `field`. The text has no final full stop, so that
    /// the caller can continue the sentence.
    pub(super) fn advise(&self, field: &str) -> String {
        let choices = self.choices();
        let change = self.wrong_to_chosen();
        if self.is_similar {
            format!("Did you mean {choices}? Change {field} from {change}")
        } else {
            format!("If you meant {choices}, change {field} from {change}")
        }
    }

    /// Tells the user to make the correction in `field`, or else to follow `alternative`, which
    /// begins in lower case. The text has no final full stop.
    pub(super) fn advise_or(&self, field: &str, alternative: &str) -> String {
        let connector = if self.is_similar { ", or" } else { ". Otherwise," };
        format!("{}{connector} {alternative}", self.advise(field))
    }

    /// Returns the wrong value and its replacement for a sentence that has already listed the
    /// choices, such as `wbe to web` or `shop to that value`.
    pub(super) fn wrong_to_chosen(&self) -> String {
        match &self.choices[..] {
            [only] => format!("{} to {only}", self.wrong),
            _ => format!("{} to that value", self.wrong),
        }
    }

    /// Returns the wrong value and its replacements as text, such as `wbe to web`.
    pub(super) fn wrong_to_right(&self) -> String {
        format!("{} to {}", self.wrong, self.choices())
    }

    /// Returns the replacements as text, such as `web` or `one of db, web`.
    pub(super) fn choices(&self) -> String {
        match &self.choices[..] {
            [only] => only.clone(),
            all if all.len() <= MAX_CHOICES => format!("one of {}", all.join(", ")),
            all => format!("one of {} and others", all[..MAX_CHOICES].join(", ")),
        }
    }
}

/// Returns the key among the `existing` labels that the author of `key=value` probably meant.
fn find_meant_key<'a>(key: &str, value: &str, existing: &[(&'a str, &'a str)]) -> Option<&'a str> {
    let all_keys: BTreeSet<&str> = existing.iter().map(|(existing_key, _)| *existing_key).collect();
    if let Some(same_key) = all_keys.get(key) {
        return Some(*same_key);
    }

    let with_same_value = existing.iter().filter(|(_, existing_value)| *existing_value == value);
    let keys_with_value: BTreeSet<&str> =
        with_same_value.map(|(existing_key, _)| *existing_key).collect();
    // Many unrelated labels have these values, so an equal value says nothing about the key.
    let is_common_value = matches!(value, "" | "true" | "false");
    let any_key_with_value = keys_with_value.first().copied().filter(|_| !is_common_value);

    likeliest(key, &keys_with_value).or(any_key_with_value).or(likeliest(key, &all_keys))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_correction_names_the_similar_value_or_lists_all() {
        let cases: [(&str, &[&str], Option<&str>); 5] = [
            ("wbe", &["db", "web"], Some("Did you mean web? Change name from wbe to web")),
            (
                "shop",
                &["web", "db"],
                Some("If you meant one of db, web, change name from shop to that value"),
            ),
            ("shop", &["web", "web"], Some("If you meant web, change name from shop to web")),
            (
                "shop",
                &["a", "b", "c", "d", "e", "f", "g"],
                Some(
                    "If you meant one of a, b, c, d, e, f and others, change name from shop to \
                     that value",
                ),
            ),
            ("shop", &["shop"], None),
        ];
        for (wrong, existing, expected) in cases {
            let correction = Correction::find(wrong, existing.iter().copied());
            assert_eq!(correction.map(|found| found.advise("name")).as_deref(), expected);
        }
    }

    #[test]
    fn a_label_may_have_a_wrong_key_or_a_wrong_value() {
        let existing = [
            ("kubernetes.io/os", "linux"),
            ("disktype", "hdd"),
            ("disktype", "nvme"),
            ("app", "web"),
            ("spot", "true"),
        ];
        let cases = [
            ("kubernetes.io/os", "Linux", Some("kubernetes.io/os=linux")),
            ("os", "Linux", Some("kubernetes.io/os=linux")),
            ("disk", "ssd", Some("one of disktype=hdd, disktype=nvme")),
            ("run", "web", Some("app=web")),
            ("gpu", "true", None),
        ];
        for (key, value, expected) in cases {
            let correction = Correction::find_label(key, value, &existing);
            assert_eq!(correction.map(|found| found.choices()).as_deref(), expected, "{key}");
        }
    }
}
