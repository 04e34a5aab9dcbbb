//! Reads the mount options of a PersistentVolume, and says which of them apply to a directory.
//!
//! A disk or an NFS export is mounted with all of its options. A directory has no file system of
//! its own, so only the [`FLAGS`] of a bind mount can apply to it. Any other option may be meant as
//! a restriction, such as `umask=077`. A directory with such an option is therefore not mounted.

use k8s_openapi::api::core::v1::PersistentVolume;

use crate::volume::volume_annotation;

/// The annotation that is the older form of the field `mountOptions`.
pub const ANNOTATION: &str = "volume.beta.kubernetes.io/mount-options";

/// The option that makes a volume read-only.
pub const READ_ONLY: &str = "ro";

/// The restrictions, besides [`READ_ONLY`], that the kernel applies to each mount separately.
pub(crate) const FLAGS: [&str; 4] = ["nodev", "noexec", "nosuid", "nosymfollow"];

/// The options that restrict nothing, so that a directory can do without them.
const HARMLESS: &str = "async atime auto bind debug defaults dev diratime dirsync discard exec \
                        lazytime noatime noauto nodiratime nodiscard nofail rbind relatime rw \
                        strictatime suid sync _netdev";

/// Returns the entries of the volume's field `mountOptions`, followed by its older annotation. An
/// entry can contain several options, separated by commas.
pub fn of_volume(volume: &PersistentVolume) -> Vec<String> {
    let field = volume.spec.iter().flat_map(|spec| spec.mount_options.iter().flatten());
    let annotation = volume_annotation(volume, ANNOTATION).filter(|list| !list.trim().is_empty());
    field.cloned().chain(annotation.map(str::to_owned)).collect()
}

/// Iterates over the single options in `entries`.
pub fn split(entries: &[String]) -> impl Iterator<Item = &str> {
    let options = entries.iter().flat_map(|entry| entry.split(',')).map(str::trim);
    options.filter(|option| !option.is_empty())
}

/// Whether the options make the volume read-only.
pub fn is_read_only(entries: &[String]) -> bool {
    split(entries).any(|option| option == READ_ONLY)
}

/// Returns the [`FLAGS`] that the options contain.
pub fn flags(entries: &[String]) -> Vec<&'static str> {
    FLAGS.into_iter().filter(|flag| split(entries).any(|option| option == *flag)).collect()
}

/// Returns the first option that cannot be applied to a directory, and that may be a restriction.
pub fn unsupported_for_directory(entries: &[String]) -> Option<&str> {
    let is_supported = |option: &str| {
        option == READ_ONLY
            || FLAGS.contains(&option)
            || HARMLESS.split(' ').any(|harmless| harmless == option)
    };
    split(entries).find(|option| !is_supported(option))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_option_of_a_directory_is_applied_harmless_or_unsupported() {
        // Each case has the field, the annotation, and the expected `ro`, flags and unsupported
        // option.
        let cases: [(&[&str], &str, _, &[&str], _); 6] = [
            (&[], "", false, &[], None),
            (&["ro"], "", true, &[], None),
            (&["discard, noexec", "nodev"], "", false, &["nodev", "noexec"], None),
            (&["nosuid"], "ro,noatime", true, &["nosuid"], None),
            (&["errors=remount-ro"], "", false, &[], Some("errors=remount-ro")),
            (&["rw"], "umask=077", false, &[], Some("umask=077")),
        ];
        for (field, annotation, read_only, expected_flags, unsupported) in cases {
            let metadata = json!({"annotations": {ANNOTATION: annotation}});
            let volume = json!({"metadata": metadata, "spec": {"mountOptions": field}});
            let options = of_volume(&serde_json::from_value(volume).unwrap());
            assert_eq!(is_read_only(&options), read_only, "{options:?}");
            assert_eq!(flags(&options), expected_flags, "{options:?}");
            assert_eq!(unsupported_for_directory(&options), unsupported, "{options:?}");
        }
    }
}
