//! Tests volumes, `skiffctl image` and `kubectl top` on a lab of two nodes.

use std::path::{Path, PathBuf};
use std::process::Command;

use skiff_tests::{Lab, Namespace, Shared, docker, run, skiffctl};

use crate::bystanders::UserContainerAndImage;

static LAB: Shared<Lab> = Shared::new(|| {
    let mut lab = Lab::planned();
    // Several tests give pods a temporary directory of the host.
    lab.set("SKIFF_SHARE", std::env::temp_dir().to_str().unwrap());
    lab.begin(1, 2);
    lab
});

/// Returns the manifest of a claim for 1 MiB. `extra_spec` contains additional YAML lines for the
/// claim's spec.
fn claim_manifest(name: &str, extra_spec: &str) -> String {
    format!(
        "apiVersion: v1\nkind: PersistentVolumeClaim\nmetadata:\n  name: {name}\nspec:\n  \
         accessModes: [ReadWriteOnce]\n  resources:\n    requests:\n      storage: 1Mi\n{extra_spec}"
    )
}

/// Returns the manifest of a pod that mounts the claim at `/data` and runs `script`.
fn pod_manifest(name: &str, claim: &str, script: &str) -> String {
    format!(
        "apiVersion: v1\nkind: Pod\nmetadata:\n  name: {name}\nspec:\n  restartPolicy: Never\n  \
         terminationGracePeriodSeconds: 0\n  containers:\n  - name: c\n    image: skiff-example/busybox:latest\n    \
         imagePullPolicy: IfNotPresent\n    command: [sh, -c, {script:?}]\n    volumeMounts:\n    - name: v\n      \
         mountPath: /data\n  volumes:\n  - name: v\n    persistentVolumeClaim:\n      claimName: {claim}\n"
    )
}

fn apply_manifest(namespace: &Namespace<'_>, text: &str) {
    namespace.kubectl_with("apply -f -", text).ok();
}

fn wait_until_ready(namespace: &Namespace<'_>, pod: &str) {
    namespace.kubectl(&format!("wait --for=condition=Ready pod/{pod} --timeout=60s")).ok();
}

fn get_field(namespace: &Namespace<'_>, object: &str, path: &str) -> String {
    namespace.run(&["get", object, "-o", &format!("jsonpath={{{path}}}")]).ok()
}

#[test]
fn local_volumes_are_provisioned_reused_and_deleted() {
    let lab = LAB.get();
    let namespace = Namespace::new(&lab, "local");
    apply_manifest(&namespace, &claim_manifest("data", ""));
    assert_eq!(get_field(&namespace, "pvc/data", ".spec.storageClassName"), "local");
    namespace.wait("the reason", "describe pvc data", |described| {
        described.contains("waiting for first consumer to be created before binding")
    });

    // The volume is created on the node of the first pod that uses the claim.
    apply_manifest(
        &namespace,
        &pod_manifest("writer", "data", "echo kept > /data/file; sleep 3600"),
    );
    wait_until_ready(&namespace, "writer");
    assert_eq!(get_field(&namespace, "pvc/data", ".status.phase"), "Bound");
    let node = get_field(&namespace, "pod/writer", ".spec.nodeName");
    let volume = get_field(&namespace, "pvc/data", ".spec.volumeName");
    let directory = get_field(&namespace, &format!("pv/{volume}"), ".spec.local.path");
    assert_eq!(std::fs::read_to_string(format!("{directory}/file")).unwrap(), "kept\n");
    assert!(directory.contains(&node), "{directory} is not on {node}");

    // Later pods see the same data, and can run only on the volume's node.
    apply_manifest(&namespace, &pod_manifest("reader", "data", "cat /data/file; sleep 3600"));
    wait_until_ready(&namespace, "reader");
    assert_eq!(get_field(&namespace, "pod/reader", ".spec.nodeName"), node);
    namespace.wait("the reader's output", "logs reader", |log| log.trim() == "kept");
    namespace.kubectl(&format!("cordon {node}")).ok();
    apply_manifest(&namespace, &pod_manifest("stranger", "data", "true"));
    namespace.wait("the scheduler's reason", "describe pod stranger", |described| {
        described.contains("1 node(s) didn't match PersistentVolume's node affinity")
    });
    namespace.kubectl(&format!("uncordon {node}")).ok();

    // A deleted claim is kept while pods use it. After the pods are gone, the claim, the volume and
    // the volume's directory are deleted.
    namespace.kubectl("delete pvc data --wait=false").ok();
    assert_ne!(get_field(&namespace, "pvc/data", ".metadata.deletionTimestamp"), "");
    assert!(Path::new(&directory).exists());
    namespace.kubectl("delete pod writer reader stranger --now").ok();
    let get_remaining = format!("get pv/{volume} pvc/data --ignore-not-found --no-headers");
    namespace.wait("no claim and no volume", &get_remaining, str::is_empty);
    assert!(!Path::new(&directory).exists(), "{directory} is left");
}

#[test]
fn a_claim_for_many_nodes_is_shared_without_set_up() {
    let lab = LAB.get();
    let namespace = Namespace::new(&lab, "shared");
    apply_manifest(
        &namespace,
        &claim_manifest("data", "").replace("ReadWriteOnce", "ReadWriteMany"),
    );
    assert_eq!(get_field(&namespace, "pvc/data", ".spec.storageClassName"), "shared");
    let nodes = get_field(&namespace, "nodes", ".items[*].metadata.name");
    let mut expected = Vec::new();
    for node in nodes.split_whitespace() {
        let pod = pod_manifest(node, "data", "hostname >> /data/file; cat /data/file; sleep 3600");
        apply_manifest(
            &namespace,
            &pod.replace("spec:\n", &format!("spec:\n  nodeName: {node}\n")),
        );
        wait_until_ready(&namespace, node);
        expected.push(node);
        namespace
            .wait("all lines", &format!("logs {node}"), |log| log.trim() == expected.join("\n"));
    }
    assert_eq!(expected.len(), 2);

    let volume = get_field(&namespace, "pvc/data", ".spec.volumeName");
    let parent = r".items[0].metadata.annotations.skiff\.dev/local-volumes";
    let directory = Path::new(&get_field(&namespace, "nodes", parent)).join(&volume);
    // The agent must refuse a request to delete a volume's files, unless the API objects confirm
    // the deletion.
    let agent = format!("/api/v1/nodes/{}/proxy", expected[0]);
    let delete_request = format!("delete --raw {agent}/localVolumes/{volume}");
    let refusal = namespace.kubectl(&delete_request).refused();
    assert!(refusal.contains("does not confirm the deletion"), "{refusal}");
    assert!(directory.join("file").exists(), "{directory:?}");
    namespace.kubectl("delete pod,pvc --all --now").ok();
    namespace.wait("no volume", &format!("get pv/{volume} --ignore-not-found"), str::is_empty);
    assert!(!directory.exists(), "{directory:?} is left");
}

#[test]
fn an_images_volume_below_a_claim_is_on_the_claim() {
    let lab = LAB.get();
    let committed = UserContainerAndImage(format!("skiff-test-declared-{}", std::process::id()));
    let base = "skiff-example/busybox:latest";
    let image = format!("{}:1", committed.0);
    let build = "mkdir -p /data/db; echo image >/data/db/rows; chown -R 70:71 /data/db";
    docker(&["run", "--network=none", "--name", &committed.0, base, "sh", "-c", build]).ok();
    docker(&["commit", "--change", "VOLUME /data/db/", &committed.0, &image]).ok();
    let namespace = Namespace::new(&lab, "declared");
    apply_manifest(&namespace, &claim_manifest("data", ""));
    let script = "cd /data/db; exec 2>&-; hostname >>rows; echo $(stat -c %u:%g . rows; cat rows)";
    for (name, option, rows) in [
        ("a", "", "image a"),
        ("b", "", "image a b"),
        ("c", "readOnly: true", "image a b"),
        ("d", "subPath: part", "image d"),
    ] {
        let pod = pod_manifest(name, "data", script).replace(base, &image);
        apply_manifest(&namespace, &pod.replace("/data\n", &format!("/data\n      {option}\n")));
        namespace
            .wait("the pod completes", &format!("get pod {name}"), |row| row.contains("Completed"));
        assert_eq!(
            namespace.kubectl(&format!("logs {name}")).ok().trim(),
            format!("70:71 70:71 {rows}")
        );
    }
    namespace.kubectl("delete pod,pvc --all --now").ok();
}

#[test]
fn an_event_reports_the_files_of_a_later_image_that_a_claim_hides() {
    let lab = LAB.get();
    let namespace = Namespace::new(&lab, "hidden-files");
    apply_manifest(&namespace, &claim_manifest("data", ""));
    let base = "skiff-example/busybox:latest";
    let mut images = Vec::new();
    for (name, version) in [("first", "1"), ("rebuilt", "1"), ("changed", "2")] {
        let committed =
            UserContainerAndImage(format!("skiff-test-hidden-{name}-{}", std::process::id()));
        let image = format!("{}:1", committed.0);
        let build = format!("mkdir -p /data/lib; echo {version} >/data/lib/version");
        docker(&["run", "--network=none", "--name", &committed.0, base, "sh", "-c", &build]).ok();
        docker(&["commit", "--change", "VOLUME /data/lib", &committed.0, &image]).ok();
        images.push(committed);
        apply_manifest(
            &namespace,
            &pod_manifest(name, "data", "cat /data/lib/version").replace(base, &image),
        );
        namespace
            .wait("the pod completes", &format!("get pod {name}"), |row| row.contains("Completed"));
        assert_eq!(namespace.kubectl(&format!("logs {name}")).ok().trim(), "1");
    }
    let events = "get events --no-headers --field-selector reason=ImageFilesHidden";
    namespace.wait("only the Event of the last pod", events, |rows| {
        rows.lines().count() == 1 && rows.contains("pod/changed") && rows.contains("lib/version")
    });
    namespace.kubectl("delete pod,pvc --all --now").ok();
}

#[test]
fn read_write_once_pod_claims_admit_one_pod() {
    let lab = LAB.get();
    let namespace = Namespace::new(&lab, "once-pod");
    apply_manifest(
        &namespace,
        &claim_manifest("alone", "").replace("ReadWriteOnce", "ReadWriteOncePod"),
    );
    apply_manifest(&namespace, &pod_manifest("first", "alone", "sleep 3600"));
    wait_until_ready(&namespace, "first");
    // The second pod bypasses the scheduler, so the agent must keep that pod from starting.
    let node = get_field(&namespace, "pod/first", ".spec.nodeName");
    let second = pod_manifest("second", "alone", "sleep 3600");
    apply_manifest(&namespace, &second.replace("spec:\n", &format!("spec:\n  nodeName: {node}\n")));
    namespace.wait("the agent's reason", "describe pod second", |described| {
        described.contains("ReadWriteOncePod access mode and is already in use by another pod")
    });
    namespace.kubectl("delete pod first --now").ok();
    wait_until_ready(&namespace, "second");
}

#[test]
fn a_static_volume_binds_to_a_fitting_claim_and_is_retained() {
    let lab = LAB.get();
    let namespace = Namespace::new(&lab, "static");
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().to_str().unwrap();
    apply_manifest(
        &namespace,
        &format!(
            "apiVersion: v1\nkind: PersistentVolume\nmetadata:\n  name: disk\nspec:\n  capacity:\n    storage: 5Mi\n  \
         accessModes: [ReadWriteOnce]\n  storageClassName: manual\n  local:\n    path: {path}\n  nodeAffinity:\n    \
         required:\n      nodeSelectorTerms:\n      - matchExpressions:\n        - key: kubernetes.io/hostname\n          \
         operator: In\n          values: [node-2]\n"
        ),
    );
    apply_manifest(
        &namespace,
        &claim_manifest("large", "  storageClassName: manual\n  volumeMode: Block\n"),
    );
    apply_manifest(&namespace, &claim_manifest("fits", "  storageClassName: manual\n"));
    let volume = "get pv disk --no-headers";
    namespace
        .wait("the binding", volume, |row| row.contains("Bound") && row.contains("static/fits"));
    assert_eq!(get_field(&namespace, "pvc/large", ".status.phase"), "Pending");
    apply_manifest(&namespace, &pod_manifest("user", "fits", "echo mine > /data/file"));
    namespace.wait("the pod's end", "get pod user --no-headers", |row| row.contains("Completed"));
    assert_eq!(get_field(&namespace, "pod/user", ".spec.nodeName"), "node-2");
    namespace.kubectl("delete pod/user pvc/fits pvc/large").ok();
    namespace.wait("the release", volume, |row| row.contains("Released"));
    assert_eq!(std::fs::read_to_string(directory.path().join("file")).unwrap(), "mine\n");
    namespace.kubectl("delete pv disk").ok();
}

#[test]
fn skiffctl_image_loads_lists_and_removes() {
    let lab = LAB.get();
    let image = |arguments: &[&str]| {
        run(skiffctl(&lab.kubeconfig(), &[&["image"], arguments].concat()), None)
    };
    let directory = tempfile::tempdir().unwrap();
    let name = format!("skiff-e2e/copy-{}:1", std::process::id());
    let tar = directory.path().join("image.tar");
    docker(&["tag", "skiff-example/busybox:latest", &name]).ok();
    docker(&["save", "-o", tar.to_str().unwrap(), &name]).ok();
    docker(&["rmi", &name]).ok();
    assert!(!image(&["ls"]).ok().contains(&name));
    let loaded = image(&["load", tar.to_str().unwrap()]).ok();
    for node in ["node-1", "node-2"] {
        assert!(loaded.contains(&format!("{name} loaded on node/{node}")), "{loaded}");
    }
    let listed = image(&["ls"]).ok();
    let row = listed.lines().find(|line| line.starts_with(&name)).unwrap();
    assert!(row.ends_with("node-1,node-2"), "{row}");
    image(&["rm", &name]).ok();
    assert!(image(&["rm", &name]).refused().contains("no node has an image"));
    std::fs::write(&tar, "this is no tar").unwrap();
    let refused = image(&["load", tar.to_str().unwrap()]).refused();
    assert!(refused.contains(&format!("cannot load {} on node", tar.display())), "{refused}");
}

#[test]
fn kubectl_top_shows_nodes_and_pods() {
    let lab = LAB.get();
    let namespace = Namespace::new(&lab, "top");
    apply_manifest(&namespace, &claim_manifest("busy", ""));
    apply_manifest(&namespace, &pod_manifest("busy", "busy", "while true; do :; done"));
    wait_until_ready(&namespace, "busy");
    let nodes = namespace.kubectl("top nodes --no-headers").ok();
    assert_eq!(nodes.lines().count(), 2, "{nodes}");
    namespace.wait("the pod's CPU usage", "top pod busy --no-headers", |row| {
        let milli =
            row.split_whitespace().nth(1).and_then(|cpu| cpu.strip_suffix('m')?.parse().ok());
        milli.is_some_and(|milli: u64| milli > 50)
    });
}

/// A pod with an ephemeral volume, an image volume and `hostPath` volumes.
const POD_WITH_MANY_VOLUMES: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: own}
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - name: c
    image: skiff-example/busybox:latest
    imagePullPolicy: Never
    command: [sh, -c, "echo kept > /scratch/file && sleep 3600"]
    volumeMounts:
    - {name: scratch, mountPath: /scratch}
    - {name: tool, mountPath: /tool}
    - {name: tool, mountPath: /part, subPath: bin}
    - {name: host, mountPath: /plain, readOnly: true}
    - {name: above, mountPath: /sub, subPath: outer}
    - {name: host, mountPath: /deep, readOnly: true, recursiveReadOnly: Enabled}
  volumes:
  - name: scratch
    ephemeral:
      volumeClaimTemplate:
        metadata: {labels: {tier: scratch}}
        spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
  - {name: tool, image: {reference: "skiff-example/busybox:latest", pullPolicy: Never}}
  - {name: host, hostPath: {path: /dev}}
  - {name: above, hostPath: {path: MOUNTED}}
"#;

/// A temporary host directory that contains the mount `outer`, which contains the mount `inner`.
/// The outer mount has shared mount propagation, as all mounts have on a host with systemd.
struct NestedMounts(tempfile::TempDir);

impl NestedMounts {
    fn new() -> Self {
        let mounts = Self(tempfile::tempdir().unwrap());
        std::fs::create_dir(mounts.outer_mount_point()).unwrap();
        let mount = |words: &[&str]| {
            let mut command = Command::new("mount");
            command.args(words);
            run(command, None).ok()
        };
        let outer = mounts.outer_mount_point();
        let inner = mounts.inner_mount_point();
        mount(&["-t", "tmpfs", "skiff-e2e", outer.to_str().unwrap()]);
        mount(&["--make-shared", outer.to_str().unwrap()]);
        std::fs::create_dir(&inner).unwrap();
        mount(&["-t", "tmpfs", "skiff-e2e", inner.to_str().unwrap()]);
        mounts
    }

    /// Returns the manifest of the pod `own`, which mounts this directory as a `hostPath` volume.
    fn manifest_of_mounting_pod(&self) -> String {
        POD_WITH_MANY_VOLUMES.replace("MOUNTED", self.0.path().to_str().unwrap())
    }

    fn outer_mount_point(&self) -> PathBuf {
        self.0.path().join("outer")
    }

    fn inner_mount_point(&self) -> PathBuf {
        self.outer_mount_point().join("inner")
    }

    fn is_inner_still_mounted(&self) -> bool {
        let table = std::fs::read_to_string("/proc/self/mountinfo").unwrap();
        let mut points = table.lines().filter_map(|line| line.split(' ').nth(4));
        points.any(|point| Path::new(point) == self.inner_mount_point())
    }
}

impl Drop for NestedMounts {
    fn drop(&mut self) {
        let mut command = Command::new("umount");
        command.arg("-R").arg(self.outer_mount_point());
        run(command, None);
    }
}

/// A pod that mounts one key of a ConfigMap with `subPath`, and prints the value. The container
/// exits as soon as the file `/end` exists.
const SUB_PATH_POD: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: shown}
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - name: c
    image: skiff-example/busybox:latest
    imagePullPolicy: Never
    command: [sh, -c, "cat /part; echo; while ! rm /end; do sleep 0.1; done 2>/dev/null"]
    volumeMounts:
    - {name: conf, mountPath: /all}
    - {name: conf, mountPath: /part, subPath: key}
  volumes:
  - {name: conf, configMap: {name: conf}}
"#;

#[test]
fn ephemeral_image_and_host_path_volumes() {
    let lab = LAB.get();
    let namespace = Namespace::new(&lab, "own-volumes");
    let mounts = NestedMounts::new();
    let shell_in_pod = |command: &str| namespace.run(&["exec", "own", "--", "sh", "-c", command]);
    apply_manifest(&namespace, &mounts.manifest_of_mounting_pod());
    wait_until_ready(&namespace, "own");

    // The pod owns the claim of its ephemeral volume.
    assert_eq!(get_field(&namespace, "pvc/own-scratch", ".status.phase"), "Bound");
    assert_eq!(get_field(&namespace, "pvc/own-scratch", ".metadata.labels.tier"), "scratch");
    assert_eq!(
        get_field(&namespace, "pvc/own-scratch", ".metadata.ownerReferences[0].name"),
        "own"
    );

    // An image volume contains the unchanged files of the image, and is read-only.
    assert!(shell_in_pod("ls /tool/bin").ok().contains("busybox"));
    assert_eq!(shell_in_pod("ls /part").ok(), shell_in_pod("ls /tool/bin").ok());
    assert_eq!(
        shell_in_pod("ls -a /tool | grep -c dockerenv").stdout.trim(),
        "0",
        "Docker's file .dockerenv must not appear in an image volume"
    );
    assert!(shell_in_pod("touch /tool/new").refused().contains("Read-only file system"));

    // The mounts below a read-only mount are still writable, unless `recursiveReadOnly` is enabled.
    let name = format!("skiff-e2e-{}", std::process::id());
    shell_in_pod(&format!("touch /plain/shm/{name} && rm /plain/shm/{name}")).ok();
    assert!(shell_in_pod("touch /plain/new").refused().contains("Read-only file system"));
    let refused = shell_in_pod(&format!("touch /deep/shm/{name}")).refused();
    assert!(refused.contains("Read-only file system"), "{refused}");
    for (path, expected) in [("/plain", "Disabled"), ("/deep", "Enabled")] {
        let mount = format!("volumeMounts[?(@.mountPath=='{path}')].recursiveReadOnly");
        let reported =
            get_field(&namespace, "pod/own", &format!(".status.containerStatuses[0].{mount}"));
        assert_eq!(reported, expected);
    }

    // Deleting the pod also deletes its claim, but must not unmount anything on the host.
    assert!(shell_in_pod("ls /sub").ok().contains("inner") && mounts.is_inner_still_mounted());
    namespace.kubectl("delete pod own --now").ok();
    assert!(mounts.is_inner_still_mounted());
    namespace.wait("no claim", "get pvc --no-headers", str::is_empty);
}

#[test]
fn a_restarted_container_sees_new_sub_path_files() {
    let lab = LAB.get();
    let namespace = Namespace::new(&lab, "sub-path");
    namespace.kubectl("create configmap conf --from-literal=key=old").ok();
    apply_manifest(&namespace, SUB_PATH_POD);
    namespace.wait("the old value", "logs shown", |log| log.trim() == "old");
    let new = r#"{"data":{"key":"new"}}"#;
    namespace.kubectl(&format!("patch configmap conf --type=merge -p {new}")).ok();
    namespace.wait("the new value", "exec shown -- cat /all/key", |value| value == "new");
    namespace.kubectl("exec shown -- touch /end").ok();
    namespace.wait("the new value by subPath", "logs shown", |log| log.trim() == "new");
}

#[test]
fn a_claim_without_a_class_gets_a_later_default() {
    let lab = LAB.get();
    let namespace = Namespace::new(&lab, "default-class");
    let set_default_class = |value: &str| {
        let annotation = format!("storageclass.kubernetes.io/is-default-class={value}");
        namespace.kubectl(&format!("annotate sc local --overwrite {annotation}")).ok();
    };
    set_default_class("false");
    apply_manifest(&namespace, &claim_manifest("early", ""));
    assert_eq!(get_field(&namespace, "pvc/early", ".spec.storageClassName"), "");
    set_default_class("true");
    let class = "get pvc/early -o jsonpath={.spec.storageClassName}";
    namespace.wait("the claim's storage class", class, |class| class == "local");
}

#[test]
fn an_ephemeral_volume_does_not_take_another_claim() {
    let lab = LAB.get();
    let namespace = Namespace::new(&lab, "taken");
    let mounts = NestedMounts::new();
    apply_manifest(&namespace, &claim_manifest("own-scratch", ""));
    apply_manifest(&namespace, &mounts.manifest_of_mounting_pod());
    namespace.wait("the reason", "describe pod own", |described| {
        described
            .contains("PVC taken/own-scratch was not created for pod taken/own (pod is not owner)")
    });
    assert_eq!(get_field(&namespace, "pod/own", ".status.phase"), "Pending");
    namespace.kubectl("delete pod own --now").ok();
    assert_eq!(get_field(&namespace, "pvc/own-scratch", ".metadata.deletionTimestamp"), "");
}

#[test]
fn missing_images_and_paths_of_image_volumes_are_reported() {
    let lab = LAB.get();
    let namespace = Namespace::new(&lab, "missing");
    let mounts = NestedMounts::new();
    let valid_pod = mounts.manifest_of_mounting_pod();
    let cases = [
        (
            "none",
            valid_pod.replace("\"skiff-example/busybox:latest\"", "none:1"),
            "ErrImageNeverPull",
        ),
        ("part", valid_pod.replace("subPath: bin", "subPath: none"), "CreateContainerError"),
    ];
    for (name, manifest, reason) in cases {
        apply_manifest(&namespace, &manifest.replace("name: own", &format!("name: {name}")));
        let status = format!("get pod {name} --no-headers");
        namespace.wait(reason, &status, |row| row.contains(reason));
    }
    namespace.kubectl("delete pod --all --now").ok();
}

#[test]
fn a_limited_volume_grows_and_is_cloned_to_another_node() {
    let lab = LAB.get();
    let namespace = Namespace::new(&lab, "limited");
    lab.apply(&[serde_json::json!({
        "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "limited"},
        "provisioner": "skiff.dev/local", "parameters": {"enforceSize": "true"},
        "volumeBindingMode": "WaitForFirstConsumer", "allowVolumeExpansion": true,
    })]);
    let run_on = |node: &str, name: &str, claim: &str, expected: &str| {
        let script =
            "cd /data; ls; head -c 9000000 /dev/zero 2>/dev/null >big && echo fits || echo full";
        let place = format!("  nodeSelector: {{kubernetes.io/hostname: {node}}}\n");
        apply_manifest(&namespace, &format!("{}{place}", pod_manifest(name, claim, script)));
        namespace.wait(expected, &format!("logs {name}"), |log| log.trim() == expected);
    };
    let data = claim_manifest("data", "  storageClassName: limited\n");
    apply_manifest(&namespace, &data);
    run_on("node-1", "small", "data", "full");
    apply_manifest(&namespace, &data.replace("1Mi", "32Mi"));
    namespace.wait("the new size", "get pvc data", |row| row.contains("32Mi"));
    run_on("node-1", "grown", "data", "big\nfits");
    let clone =
        claim_manifest("clone", "  dataSource: {kind: PersistentVolumeClaim, name: data}\n");
    apply_manifest(&namespace, &clone.replace("1Mi", "32Mi"));
    run_on("node-2", "cloned", "clone", "big\nfits");
    namespace.kubectl("delete pods,pvc --all").ok();
    namespace.kubectl("delete storageclass limited").ok();
}
