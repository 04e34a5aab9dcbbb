//! Volumes, images on the nodes, and metrics, on a lab of two nodes.

use std::path::{Path, PathBuf};
use std::process::Command;

use skiff_tests::{Lab, Namespace, Shared, docker, run, skiffctl};

use crate::bystanders::Committed;

static LAB: Shared<Lab> = Shared::new(|| Lab::up(2));

/// A claim of this name; `more` are further lines of its spec.
fn claim(name: &str, more: &str) -> String {
    format!(
        "apiVersion: v1\nkind: PersistentVolumeClaim\nmetadata:\n  name: {name}\nspec:\n  \
         accessModes: [ReadWriteOnce]\n  resources:\n    requests:\n      storage: 1Mi\n{more}"
    )
}

/// A pod that runs `script` with the claim's volume at `/data`.
fn pod(name: &str, claim: &str, script: &str) -> String {
    format!(
        "apiVersion: v1\nkind: Pod\nmetadata:\n  name: {name}\nspec:\n  restartPolicy: Never\n  \
         terminationGracePeriodSeconds: 0\n  containers:\n  - name: c\n    image: skiff-example/busybox:latest\n    \
         imagePullPolicy: IfNotPresent\n    command: [sh, -c, {script:?}]\n    volumeMounts:\n    - name: v\n      \
         mountPath: /data\n  volumes:\n  - name: v\n    persistentVolumeClaim:\n      claimName: {claim}\n"
    )
}

fn create(namespace: &Namespace<'_>, text: &str) {
    namespace.kubectl_with("apply -f -", text).ok();
}

fn ready(namespace: &Namespace<'_>, pod: &str) {
    namespace.kubectl(&format!("wait --for=condition=Ready pod/{pod} --timeout=60s")).ok();
}

fn field(namespace: &Namespace<'_>, object: &str, path: &str) -> String {
    namespace.run(&["get", object, "-o", &format!("jsonpath={{{path}}}")]).ok()
}

#[test]
fn local_volumes_are_provisioned_reused_and_deleted() {
    let lab = LAB.get();
    let namespace = Namespace::new(&lab, "local");
    create(&namespace, &claim("data", ""));
    assert_eq!(field(&namespace, "pvc/data", ".spec.storageClassName"), "local");
    namespace.wait("the reason", "describe pvc data", |described| {
        described.contains("waiting for first consumer to be created before binding")
    });

    // The first pod decides about the node.
    create(&namespace, &pod("writer", "data", "echo kept > /data/file; sleep 3600"));
    ready(&namespace, "writer");
    assert_eq!(field(&namespace, "pvc/data", ".status.phase"), "Bound");
    let node = field(&namespace, "pod/writer", ".spec.nodeName");
    let volume = field(&namespace, "pvc/data", ".spec.volumeName");
    let directory = field(&namespace, &format!("pv/{volume}"), ".spec.local.path");
    assert_eq!(std::fs::read_to_string(format!("{directory}/file")).unwrap(), "kept\n");
    assert!(directory.contains(&node), "{directory} is not on {node}");

    // Later pods find the data, and only on that node.
    create(&namespace, &pod("reader", "data", "cat /data/file; sleep 3600"));
    ready(&namespace, "reader");
    assert_eq!(field(&namespace, "pod/reader", ".spec.nodeName"), node);
    namespace.wait("its output", "logs reader", |log| log.trim() == "kept");
    namespace.kubectl(&format!("cordon {node}")).ok();
    create(&namespace, &pod("stranger", "data", "true"));
    namespace.wait("the scheduler's reason", "describe pod stranger", |described| {
        described.contains("1 node(s) didn't match PersistentVolume's node affinity")
    });
    namespace.kubectl(&format!("uncordon {node}")).ok();

    // A claim in use stays; then claim, volume and directory are deleted.
    namespace.kubectl("delete pvc data --wait=false").ok();
    assert_ne!(field(&namespace, "pvc/data", ".metadata.deletionTimestamp"), "");
    assert!(Path::new(&directory).exists());
    namespace.kubectl("delete pod writer reader stranger --now").ok();
    let left = format!("get pv/{volume} pvc/data --ignore-not-found --no-headers");
    namespace.wait("no claim and no volume", &left, str::is_empty);
    assert!(!Path::new(&directory).exists(), "{directory} is left");
}

#[test]
fn a_claim_for_many_nodes_is_shared_without_set_up() {
    let lab = LAB.get();
    let namespace = Namespace::new(&lab, "shared");
    create(&namespace, &claim("data", "").replace("ReadWriteOnce", "ReadWriteMany"));
    assert_eq!(field(&namespace, "pvc/data", ".spec.storageClassName"), "shared");
    let nodes = field(&namespace, "nodes", ".items[*].metadata.name");
    let mut expected = Vec::new();
    for node in nodes.split_whitespace() {
        let pod = pod(node, "data", "hostname >> /data/file; cat /data/file; sleep 3600");
        create(&namespace, &pod.replace("spec:\n", &format!("spec:\n  nodeName: {node}\n")));
        ready(&namespace, node);
        expected.push(node);
        namespace
            .wait("all lines", &format!("logs {node}"), |log| log.trim() == expected.join("\n"));
    }
    assert_eq!(expected.len(), 2);

    let volume = field(&namespace, "pvc/data", ".spec.volumeName");
    let parent = r".items[0].metadata.annotations.skiff\.dev/local-volumes";
    let directory = Path::new(&field(&namespace, "nodes", parent)).join(&volume);
    // The agent refuses orders that the objects do not confirm.
    let agent = format!("/api/v1/nodes/{}/proxy", expected[0]);
    let order = format!("delete --raw {agent}/localVolumes/{volume}");
    let refusal = namespace.kubectl(&order).refused();
    assert!(refusal.contains("does not confirm the deletion"), "{refusal}");
    assert!(directory.join("file").exists(), "{directory:?}");
    namespace.kubectl("delete pod,pvc --all --now").ok();
    namespace.wait("no volume", &format!("get pv/{volume} --ignore-not-found"), str::is_empty);
    assert!(!directory.exists(), "{directory:?} is left");
}

#[test]
fn an_images_volume_below_a_claim_is_on_the_claim() {
    let lab = LAB.get();
    let own = Committed(format!("skiff-test-declared-{}", std::process::id()));
    let base = "skiff-example/busybox:latest";
    let image = format!("{}:1", own.0);
    let build = "mkdir -p /data/db; echo image >/data/db/rows; chown -R 70:71 /data/db";
    docker(&["run", "--network=none", "--name", &own.0, base, "sh", "-c", build]).ok();
    docker(&["commit", "--change", "VOLUME /data/db/", &own.0, &image]).ok();
    let namespace = Namespace::new(&lab, "declared");
    create(&namespace, &claim("data", ""));
    let script = "cd /data/db; exec 2>&-; hostname >>rows; echo $(stat -c %u:%g . rows; cat rows)";
    for (name, option, rows) in [
        ("a", "", "image a"),
        ("b", "", "image a b"),
        ("c", "readOnly: true", "image a b"),
        ("d", "subPath: part", "image d"),
    ] {
        let pod = pod(name, "data", script).replace(base, &image);
        create(&namespace, &pod.replace("/data\n", &format!("/data\n      {option}\n")));
        namespace.wait("its end", &format!("get pod {name}"), |row| row.contains("Completed"));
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
    create(&namespace, &claim("data", ""));
    let base = "skiff-example/busybox:latest";
    let mut images = Vec::new();
    for (name, version) in [("first", "1"), ("rebuilt", "1"), ("changed", "2")] {
        let committed = Committed(format!("skiff-test-hidden-{name}-{}", std::process::id()));
        let image = format!("{}:1", committed.0);
        let build = format!("mkdir -p /data/lib; echo {version} >/data/lib/version");
        docker(&["run", "--network=none", "--name", &committed.0, base, "sh", "-c", &build]).ok();
        docker(&["commit", "--change", "VOLUME /data/lib", &committed.0, &image]).ok();
        images.push(committed);
        create(&namespace, &pod(name, "data", "cat /data/lib/version").replace(base, &image));
        namespace.wait("its end", &format!("get pod {name}"), |row| row.contains("Completed"));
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
    create(&namespace, &claim("alone", "").replace("ReadWriteOnce", "ReadWriteOncePod"));
    create(&namespace, &pod("first", "alone", "sleep 3600"));
    ready(&namespace, "first");
    // The second pod bypasses the scheduler, so the agent has to hold it back.
    let node = field(&namespace, "pod/first", ".spec.nodeName");
    let second = pod("second", "alone", "sleep 3600");
    create(&namespace, &second.replace("spec:\n", &format!("spec:\n  nodeName: {node}\n")));
    namespace.wait("the agent's reason", "describe pod second", |described| {
        described.contains("ReadWriteOncePod access mode and is already in use by another pod")
    });
    namespace.kubectl("delete pod first --now").ok();
    ready(&namespace, "second");
}

#[test]
fn a_static_volume_binds_to_a_fitting_claim_and_is_retained() {
    let lab = LAB.get();
    let namespace = Namespace::new(&lab, "static");
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().to_str().unwrap();
    create(
        &namespace,
        &format!(
            "apiVersion: v1\nkind: PersistentVolume\nmetadata:\n  name: disk\nspec:\n  capacity:\n    storage: 5Mi\n  \
         accessModes: [ReadWriteOnce]\n  storageClassName: manual\n  local:\n    path: {path}\n  nodeAffinity:\n    \
         required:\n      nodeSelectorTerms:\n      - matchExpressions:\n        - key: kubernetes.io/hostname\n          \
         operator: In\n          values: [node-2]\n"
        ),
    );
    create(&namespace, &claim("large", "  storageClassName: manual\n  volumeMode: Block\n"));
    create(&namespace, &claim("fits", "  storageClassName: manual\n"));
    let volume = "get pv disk --no-headers";
    namespace
        .wait("the binding", volume, |row| row.contains("Bound") && row.contains("static/fits"));
    assert_eq!(field(&namespace, "pvc/large", ".status.phase"), "Pending");
    create(&namespace, &pod("user", "fits", "echo mine > /data/file"));
    namespace.wait("the pod's end", "get pod user --no-headers", |row| row.contains("Completed"));
    assert_eq!(field(&namespace, "pod/user", ".spec.nodeName"), "node-2");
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
    assert!(image(&["load", tar.to_str().unwrap()]).refused().contains("is not loaded"));
}

#[test]
fn kubectl_top_shows_nodes_and_pods() {
    let lab = LAB.get();
    let namespace = Namespace::new(&lab, "top");
    create(&namespace, &claim("busy", ""));
    create(&namespace, &pod("busy", "busy", "while true; do :; done"));
    ready(&namespace, "busy");
    let nodes = namespace.kubectl("top nodes --no-headers").ok();
    assert_eq!(nodes.lines().count(), 2, "{nodes}");
    namespace.wait("its use of CPU", "top pod busy --no-headers", |row| {
        let milli =
            row.split_whitespace().nth(1).and_then(|cpu| cpu.strip_suffix('m')?.parse().ok());
        milli.is_some_and(|milli: u64| milli > 50)
    });
}

/// A pod with an ephemeral volume, an image volume and `hostPath` volumes.
const OWN: &str = r#"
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

/// A host directory with a mount inside a shared mount. Under systemd all mounts are
/// shared.
struct NestedMounts(tempfile::TempDir);

impl NestedMounts {
    fn new() -> Self {
        let mounts = Self(tempfile::tempdir().unwrap());
        std::fs::create_dir(mounts.outer()).unwrap();
        let mount = |words: &[&str]| {
            let mut command = Command::new("mount");
            command.args(words);
            run(command, None).ok()
        };
        let outer = mounts.outer();
        let inner = mounts.inner();
        mount(&["-t", "tmpfs", "skiff-e2e", outer.to_str().unwrap()]);
        mount(&["--make-shared", outer.to_str().unwrap()]);
        std::fs::create_dir(&inner).unwrap();
        mount(&["-t", "tmpfs", "skiff-e2e", inner.to_str().unwrap()]);
        mounts
    }

    /// The pod `own`, which mounts them.
    fn pod(&self) -> String {
        OWN.replace("MOUNTED", self.0.path().to_str().unwrap())
    }

    fn outer(&self) -> PathBuf {
        self.0.path().join("outer")
    }

    fn inner(&self) -> PathBuf {
        self.outer().join("inner")
    }

    fn is_intact(&self) -> bool {
        let table = std::fs::read_to_string("/proc/self/mountinfo").unwrap();
        let mut points = table.lines().filter_map(|line| line.split(' ').nth(4));
        points.any(|point| Path::new(point) == self.inner())
    }
}

impl Drop for NestedMounts {
    fn drop(&mut self) {
        let mut command = Command::new("umount");
        command.arg("-R").arg(self.outer());
        run(command, None);
    }
}

/// Prints a key of a ConfigMap that it mounts by `subPath`, and ends once `/end` exists.
const SHOWN: &str = r#"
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
    let inside = |command: &str| namespace.run(&["exec", "own", "--", "sh", "-c", command]);
    create(&namespace, &mounts.pod());
    ready(&namespace, "own");

    // The pod owns the claim of its ephemeral volume.
    assert_eq!(field(&namespace, "pvc/own-scratch", ".status.phase"), "Bound");
    assert_eq!(field(&namespace, "pvc/own-scratch", ".metadata.labels.tier"), "scratch");
    assert_eq!(field(&namespace, "pvc/own-scratch", ".metadata.ownerReferences[0].name"), "own");

    // An image's files are mounted unchanged and read-only.
    assert!(inside("ls /tool/bin").ok().contains("busybox"));
    assert_eq!(inside("ls /part").ok(), inside("ls /tool/bin").ok());
    assert_eq!(inside("ls -a /tool | grep -c dockerenv").stdout.trim(), "0", "the engine's file");
    assert!(inside("touch /tool/new").refused().contains("Read-only file system"));

    // A read-only mount includes the mounts below it only with `recursiveReadOnly`.
    let name = format!("skiff-e2e-{}", std::process::id());
    inside(&format!("touch /plain/shm/{name} && rm /plain/shm/{name}")).ok();
    assert!(inside("touch /plain/new").refused().contains("Read-only file system"));
    let refused = inside(&format!("touch /deep/shm/{name}")).refused();
    assert!(refused.contains("Read-only file system"), "{refused}");
    for (path, expected) in [("/plain", "Disabled"), ("/deep", "Enabled")] {
        let mount = format!("volumeMounts[?(@.mountPath=='{path}')].recursiveReadOnly");
        let reported =
            field(&namespace, "pod/own", &format!(".status.containerStatuses[0].{mount}"));
        assert_eq!(reported, expected);
    }

    // The claim is deleted with the pod; the host's mounts stay.
    assert!(inside("ls /sub").ok().contains("inner") && mounts.is_intact());
    namespace.kubectl("delete pod own --now").ok();
    assert!(mounts.is_intact());
    namespace.wait("no claim", "get pvc --no-headers", str::is_empty);
}

#[test]
fn a_restarted_container_sees_new_sub_path_files() {
    let lab = LAB.get();
    let namespace = Namespace::new(&lab, "sub-path");
    namespace.kubectl("create configmap conf --from-literal=key=old").ok();
    create(&namespace, SHOWN);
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
    let default = |is: &str| {
        let annotation = format!("storageclass.kubernetes.io/is-default-class={is}");
        namespace.kubectl(&format!("annotate sc local --overwrite {annotation}")).ok();
    };
    default("false");
    create(&namespace, &claim("early", ""));
    assert_eq!(field(&namespace, "pvc/early", ".spec.storageClassName"), "");
    default("true");
    let class = "get pvc/early -o jsonpath={.spec.storageClassName}";
    namespace.wait("its class", class, |class| class == "local");
}

#[test]
fn an_ephemeral_volume_does_not_take_another_claim() {
    let lab = LAB.get();
    let namespace = Namespace::new(&lab, "taken");
    let mounts = NestedMounts::new();
    create(&namespace, &claim("own-scratch", ""));
    create(&namespace, &mounts.pod());
    namespace.wait("the reason", "describe pod own", |described| {
        described
            .contains("PVC taken/own-scratch was not created for pod taken/own (pod is not owner)")
    });
    assert_eq!(field(&namespace, "pod/own", ".status.phase"), "Pending");
    namespace.kubectl("delete pod own --now").ok();
    assert_eq!(field(&namespace, "pvc/own-scratch", ".metadata.deletionTimestamp"), "");
}

#[test]
fn missing_images_and_paths_of_image_volumes_are_reported() {
    let lab = LAB.get();
    let namespace = Namespace::new(&lab, "missing");
    let mounts = NestedMounts::new();
    let own = mounts.pod();
    let cases = [
        ("none", own.replace("\"skiff-example/busybox:latest\"", "none:1"), "ErrImageNeverPull"),
        ("part", own.replace("subPath: bin", "subPath: none"), "CreateContainerError"),
    ];
    for (name, manifest, reason) in cases {
        create(&namespace, &manifest.replace("name: own", &format!("name: {name}")));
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
        create(&namespace, &format!("{}{place}", pod(name, claim, script)));
        namespace.wait(expected, &format!("logs {name}"), |log| log.trim() == expected);
    };
    let data = claim("data", "  storageClassName: limited\n");
    create(&namespace, &data);
    run_on("node-1", "small", "data", "full");
    create(&namespace, &data.replace("1Mi", "32Mi"));
    namespace.wait("the new size", "get pvc data", |row| row.contains("32Mi"));
    run_on("node-1", "grown", "data", "big\nfits");
    let clone = claim("clone", "  dataSource: {kind: PersistentVolumeClaim, name: data}\n");
    create(&namespace, &clone.replace("1Mi", "32Mi"));
    run_on("node-2", "cloned", "clone", "big\nfits");
    namespace.kubectl("delete pods,pvc --all").ok();
    namespace.kubectl("delete storageclass limited").ok();
}
