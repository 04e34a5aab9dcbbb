//! Tests the advice for claims that get no volume.

use super::*;
use crate::trace::State;

const STORAGE: &str = "
- {kind: StorageClass, name: local, provisioner: skiff.dev/local}
- {kind: StorageClass, name: shared, provisioner: skiff.dev/shared}
- kind: PersistentVolume
  name: disk
  metadata: {labels: {content: photos}}
  spec: {storageClassName: manual, accessModes: [ReadWriteOnce], capacity: {storage: 1Gi}}
- kind: PersistentVolume
  name: used
  spec: {storageClassName: old, claimRef: {name: gone, namespace: other}}
  status: {phase: Released}
- {kind: PersistentVolume, name: ours, spec: {storageClassName: near, claimRef: {name: a, namespace: 'n'}}}
- {kind: PersistentVolume, name: theirs, spec: {storageClassName: far, claimRef: {name: a, namespace: other}}}
";

fn step_of_claim(spec_fields: &str, hidden_resources: &'static [&'static str]) -> Step {
    let manifests =
        format!("{STORAGE}- {{kind: PersistentVolumeClaim, name: c, spec: {{{spec_fields}}}}}");
    let cluster = cluster_of(&manifests, hidden_resources);
    last_step(&cluster, Kind::PersistentVolumeClaim, "c", &Answers::default())
}

#[test]
fn a_claim_is_compared_with_the_classes_and_volumes() {
    let cases = [
        ("storageClassName: locl", "from locl to local."),
        ("storageClassName: gp2", "If you meant one of local, manual, shared, change"),
        ("storageClassName: ''", "storageClassName from \"\" to \"manual\""),
        ("storageClassName: local, accessModes: [ReadWriteMany]", "from local to shared"),
        ("storageClassName: local, volumeMode: Block", "from Block to Filesystem"),
        (
            "storageClassName: manual, accessModes: [ReadWriteMany]",
            "ReadWriteMany to ReadWriteOnce",
        ),
        ("storageClassName: manual, resources: {requests: {storage: 5Gi}}", "5Gi to at most 1Gi"),
        ("storageClassName: manual, selector: {matchLabels: {content: foto}}", "to content=photos"),
        ("storageClassName: manual, volumeName: disc", "volumeName from disc to disk"),
        ("storageClassName: local, volumeName: disk", "from \"local\" to \"manual\""),
        ("storageClassName: old", "PersistentVolume used is Released"),
        ("storageClassName: near", "Let the pod use that claim"),
        ("storageClassName: far", "in another namespace, so create another"),
        (
            "storageClassName: manual, selector: {matchLabels: {a: b}}",
            "remove the claim's selector",
        ),
    ];
    for (spec_fields, expected) in cases {
        assert_advice(&step_of_claim(spec_fields, &[]), expected);
    }
}

#[test]
fn a_claim_that_will_get_a_volume_has_no_warning() {
    for spec_fields in ["storageClassName: local", "storageClassName: manual, volumeName: disk"] {
        assert_eq!(step_of_claim(spec_fields, &[]).state, State::Waiting, "{spec_fields}");
    }
}

#[test]
fn volumes_and_classes_stay_hidden_from_a_user_who_may_not_list_them() {
    for spec_fields in ["storageClassName: locl", "storageClassName: ''", "volumeName: disc"] {
        let step = step_of_claim(spec_fields, &["persistentvolumes", "storageclasses"]);
        assert_eq!(step.advice, None, "{spec_fields}");
    }
}

#[test]
fn a_class_may_be_right_if_the_volumes_are_hidden() {
    let step = step_of_claim("storageClassName: manual", &["persistentvolumes"]);
    assert_advice(&step, "may still be right if a PersistentVolume has this class");
}
