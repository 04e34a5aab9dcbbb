//! Implements `config set` and `config unset`, which change one field of the kubeconfig. A path
//! with dots, such as `clusters.lab.server`, selects the field.

use anyhow::{Context, bail};
use serde_json::Value;
use skiff_api::kubeconfig::{CLUSTERS, CONTEXTS, List, USERS};
use skiff_api::untyped::Place as _;

use super::{KubeconfigFiles, save_kubeconfig_file};

/// The fields that `config set` can change in a kubeconfig's contexts, clusters and users. In a
/// path such as `clusters.NAME.server`, NAME may itself contain dots. The known field names show
/// where NAME ends.
const SETTABLE_FIELDS: [(List, &str); 3] = [
    (CONTEXTS, "cluster user namespace"),
    (
        CLUSTERS,
        "server proxy-url tls-server-name insecure-skip-tls-verify certificate-authority \
         certificate-authority-data",
    ),
    (
        USERS,
        "token tokenFile username password client-key client-key-data client-certificate \
         client-certificate-data",
    ),
];

/// Sets a property of the kubeconfig to `value`, or removes the property if `value` is `None`.
pub(super) fn set_or_unset_property(
    files: &mut KubeconfigFiles,
    property: &str,
    value: Option<&str>,
) -> anyhow::Result<()> {
    match (property, value) {
        ("current-context", Some(name)) => files.set_current_context(name)?,
        ("current-context", None) => {
            let has_current_context =
                |file: &Value| file[property].as_str().is_some_and(|name| !name.is_empty());
            if let Some((path, file)) =
                files.0.iter_mut().find(|(_, file)| has_current_context(file))
            {
                file.put(&[property], "");
                save_kubeconfig_file(path, file)?;
            }
        }
        _ => edit_context_cluster_or_user(files, property, value)?,
    }
    println!("Property {property:?} {}.", if value.is_some() { "set" } else { "unset" });
    Ok(())
}

fn edit_context_cluster_or_user(
    files: &mut KubeconfigFiles,
    property: &str,
    value: Option<&str>,
) -> anyhow::Result<()> {
    let (list, name_and_field) = property.split_once('.').unwrap_or_default();
    let known = SETTABLE_FIELDS.into_iter().find(|(known, _)| known.name == list);
    let (list, fields) = known.with_context(|| {
        format!("{property:?} must be current-context, or start with contexts, clusters or users")
    })?;
    let split = name_and_field
        .rsplit_once('.')
        .filter(|(_, last)| fields.split(' ').any(|field| field == *last));
    let Some((name, field)) = split else {
        if value.is_some() {
            bail!("{property:?} has to end with one of these fields: {fields}");
        }
        // The argument of `config unset` does not end in a known field. So treat it as a whole
        // context, cluster or user to remove, as in `users.jane`. The removal fails with an error
        // if the argument is an existing name followed by a misspelt field, as in
        // `users.jane.tokn`.
        let is_named = |entry: &&Value| {
            entry["name"]
                .as_str()
                .is_some_and(|name| format!("{name_and_field}.").starts_with(&format!("{name}.")))
        };
        if files.merged_entries(list).iter().any(is_named) {
            files.remove_entry(list, name_and_field)?;
        }
        return Ok(());
    };
    let value: Value = match value {
        None if files.find_entry(list, name).is_none() => {
            bail!("the kubeconfig has no {} {name}", list.kind)
        }
        Some(text) if field == "insecure-skip-tls-verify" => text.parse::<bool>()?.into(),
        text => text.into(),
    };
    files.set_entry_fields(list, name, &[(field, Some(value))]).map(drop)
}
