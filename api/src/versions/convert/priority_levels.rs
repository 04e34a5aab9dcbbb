//! Converts PriorityLevelConfigurations between the beta versions of `flowcontrol.apiserver.k8s.io`
//! and `v1`. In the beta versions, zero concurrency shares mean "use the default". In `v1`, zero is
//! a normal value.

use serde_json::{Map, Value, json};

use super::{remove_annotation, rename_field, set_annotation};
use crate::meta::annotation;

/// This annotation says that zero concurrency shares really mean zero. In `v1beta3`, zero normally
/// means "use the default". The shares of a priority level decide how many of its requests the API
/// server handles at once.
const PRESERVE_ZERO_ANNOTATION: &str =
    "flowcontrol.k8s.io/v1beta3-preserve-zero-concurrency-shares";

const SHARES: &str = "nominalConcurrencyShares";

/// The name of the field for concurrency shares in the versions before `v1beta3`.
const OLD_SHARES: &str = "assuredConcurrencyShares";

/// Converts a PriorityLevelConfiguration from `v1beta3` to `v1`.
pub(crate) fn v1beta3_to_v1(level: &mut Value) {
    if annotation(level, PRESERVE_ZERO_ANNOTATION).is_some() {
        remove_annotation(level, PRESERVE_ZERO_ANNOTATION);
    } else {
        remove_concurrency_shares_if_zero(level);
    }
}

/// Converts a PriorityLevelConfiguration from `v1` to `v1beta3`.
pub(crate) fn v1_to_v1beta3(level: &mut Value) {
    if concurrency_limit_settings_mut(level)
        .is_some_and(|limited| limited.get(SHARES) == Some(&json!(0)))
    {
        set_annotation(level, PRESERVE_ZERO_ANNOTATION, String::new());
    }
}

/// Converts a PriorityLevelConfiguration from `v1beta2` or an earlier version to `v1`.
pub(crate) fn v1beta2_to_v1(level: &mut Value) {
    if let Some(limited) = concurrency_limit_settings_mut(level) {
        rename_field(limited, OLD_SHARES, SHARES);
    }
    remove_concurrency_shares_if_zero(level);
}

/// Converts a PriorityLevelConfiguration from `v1` to `v1beta2` or an earlier version.
pub(crate) fn v1_to_v1beta2(level: &mut Value) {
    if let Some(limited) = concurrency_limit_settings_mut(level) {
        rename_field(limited, SHARES, OLD_SHARES);
    }
}

fn remove_concurrency_shares_if_zero(level: &mut Value) {
    if let Some(limited) = concurrency_limit_settings_mut(level)
        && limited.get(SHARES) == Some(&json!(0))
    {
        limited.remove(SHARES);
    }
}

fn concurrency_limit_settings_mut(level: &mut Value) -> Option<&mut Map<String, Value>> {
    level.pointer_mut("/spec/limited")?.as_object_mut()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_both_ways() {
        let mut level = json!({"spec": {"limited": {OLD_SHARES: 5}}});
        v1beta2_to_v1(&mut level);
        assert_eq!(level, json!({"spec": {"limited": {SHARES: 5}}}));
        v1_to_v1beta2(&mut level);
        assert_eq!(level, json!({"spec": {"limited": {OLD_SHARES: 5}}}));
    }

    #[test]
    fn zero_shares_need_the_annotation() {
        let zero = json!({"metadata": {}, "spec": {"limited": {SHARES: 0}}});
        let mut level = zero.clone();
        v1beta3_to_v1(&mut level);
        assert_eq!(level["spec"]["limited"], json!({}));

        let mut level = zero.clone();
        v1_to_v1beta3(&mut level);
        assert!(annotation(&level, PRESERVE_ZERO_ANNOTATION).is_some());
        v1beta3_to_v1(&mut level);
        assert_eq!(level, zero);
    }
}
