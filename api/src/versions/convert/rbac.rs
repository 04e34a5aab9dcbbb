//! Converts RoleBindings and ClusterRoleBindings between `rbac.authorization.k8s.io/v1alpha1` and
//! `v1`. In `v1alpha1`, a subject has the field `apiVersion` instead of `apiGroup`.

use serde_json::{Value, json};

use super::objects_in_list_mut;

const GROUP: &str = "rbac.authorization.k8s.io";

/// Converts a RoleBinding or ClusterRoleBinding from `v1alpha1` to `v1`.
pub(crate) fn to_v1(binding: &mut Value) {
    for subject in objects_in_list_mut(binding, "/subjects") {
        if let Some(Value::String(version)) = subject.remove("apiVersion")
            && let Some((group, _)) = version.split_once('/')
        {
            subject.insert("apiGroup".to_owned(), group.into());
        }
        // In `v1alpha1`, the user name `*` means all authenticated users.
        if subject.get("kind").is_some_and(|kind| kind == "User")
            && subject.get("name").is_some_and(|name| name == "*")
        {
            subject.insert("kind".to_owned(), "Group".into());
            subject.insert("name".to_owned(), "system:authenticated".into());
        }
    }
}

/// Converts a RoleBinding or ClusterRoleBinding from `v1` to `v1alpha1`.
pub(crate) fn from_v1(binding: &mut Value) {
    for subject in objects_in_list_mut(binding, "/subjects") {
        subject.remove("apiGroup");
        let is_account = subject.get("kind").is_some_and(|kind| kind == "ServiceAccount");
        let version = if is_account { json!("v1") } else { json!(format!("{GROUP}/v1alpha1")) };
        subject.insert("apiVersion".to_owned(), version);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subjects_both_ways() {
        let old = json!({"subjects": [
            {"kind": "User", "name": "jane", "apiVersion": "rbac.authorization.k8s.io/v1alpha1"},
            {"kind": "ServiceAccount", "name": "a", "namespace": "n", "apiVersion": "v1"},
        ]});
        let mut binding = old.clone();
        to_v1(&mut binding);
        let expected = json!({"subjects": [
            {"kind": "User", "name": "jane", "apiGroup": GROUP},
            {"kind": "ServiceAccount", "name": "a", "namespace": "n"},
        ]});
        assert_eq!(binding, expected);
        from_v1(&mut binding);
        assert_eq!(binding, old);

        let mut everybody = json!({"subjects": [{"kind": "User", "name": "*"}]});
        to_v1(&mut everybody);
        let group = json!({"kind": "Group", "name": "system:authenticated"});
        assert_eq!(everybody["subjects"][0], group);
    }
}
