//! Validates the labels in `--node-labels`. If the API server would reject a label, the label is
//! reported at the start.

use anyhow::bail;
use skiff_api::validation::names::{label_value, qualified_name};

/// Fails if a label has an invalid key or value. If a key is repeated, only its last value is
/// checked, because that value replaces the others.
pub(super) fn validate_node_labels(mut labels: &[(String, String)]) -> anyhow::Result<()> {
    while let [(key, value), later @ ..] = labels {
        if let Some(fault) = qualified_name(key).into_iter().chain(label_value(value)).next()
            && later.iter().all(|(other, _)| other != key)
        {
            bail!("--node-labels: \"{key}={value}\" is invalid: {fault}");
        }
        labels = later;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_malformed_labels_are_refused() {
        for (flag, is_valid) in [
            ("room=living room", false),
            ("a=1,b/c/d=2", false),
            ("a=x y,a=", true),
            ("node-role.kubernetes.io/worker=", true),
        ] {
            let labels = flag.split(',').map(|pair| super::super::parse_key_value(pair).unwrap());
            assert_eq!(
                super::validate_node_labels(&Vec::from_iter(labels)).is_ok(),
                is_valid,
                "{flag}"
            );
        }
    }
}
