//! Reads static pods from the manifests in a directory of this node. Static pods run independently
//! of the API server.
//!
//! A static pod's UID is a hash of the node's name, the file's path and the file's content. So an
//! edited file defines a new pod. For each static pod, the agent creates a mirror pod in the API,
//! which shows the pod's status. The mirror pod has its own UID, and an annotation with the static
//! pod's UID. Deleting the mirror pod does not stop the static pod.
//!
//! Invalid files are skipped with a log message.
//!
//! The kubelet polls the directory every 20 seconds, but the agent watches it with inotify. This
//! has two limits. If the directory itself is replaced, the new directory is not watched until the
//! agent restarts. And if the target of a symbolic link is edited, the agent notices this only at
//! the next change in the directory.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, bail};
use k8s_openapi::api::core::v1::{Pod, Toleration};
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use skiff_api::catalogue;
use skiff_api::pod::{CONFIG_MIRROR, CONFIG_SOURCE, uid};
use skiff_api::shape::{self, Struct};
use skiff_api::untyped::Place as _;
use skiff_text::yaml::mistakes::{self, Written};
use tokio::net::unix::pipe;
use tracing::warn;

use crate::error::describe;

/// The annotation that contains the hash of a static pod's manifest. This hash is also the pod's
/// UID.
const CONFIG_HASH_ANNOTATION: &str = "kubernetes.io/config.hash";
/// The number of bytes of the manifest's hash that form a static pod's UID.
const UID_HASH_BYTES: usize = 16;

/// A directory with the manifests of static pods, which is watched for changes.
pub(crate) struct ManifestDir {
    path: PathBuf,
    node_name: String,
    /// The inotify file descriptor that reports changes in the directory. It is wrapped as a pipe,
    /// so that Tokio can wait for it.
    changes: pipe::Receiver,
}

impl ManifestDir {
    /// Starts watching the directory at `path`. Its manifests define static pods for the node
    /// called `node`.
    pub(crate) fn open(path: &Path, node: &str) -> io::Result<Self> {
        let inotify = Inotify::init(InitFlags::IN_CLOEXEC | InitFlags::IN_NONBLOCK)?;
        let watched_events = AddWatchFlags::IN_CLOSE_WRITE
            | AddWatchFlags::IN_CREATE
            | AddWatchFlags::IN_MOVED_TO
            | AddWatchFlags::IN_MOVED_FROM
            | AddWatchFlags::IN_DELETE;
        inotify.add_watch(path, watched_events)?;
        let changes = pipe::Receiver::from_owned_fd_unchecked(OwnedFd::from(inotify))?;
        Ok(Self { path: path.to_owned(), node_name: node.to_owned(), changes })
    }

    /// Waits until the directory has changed. Returns at once if it has already changed since the
    /// last call.
    pub(crate) async fn changed(&self) -> io::Result<()> {
        loop {
            self.changes.readable().await?;
            // The content of the inotify events does not matter, because the caller reads the whole
            // directory again.
            match self.changes.try_read(&mut [0; 4096]) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                result => return result.map(drop),
            }
        }
    }

    /// Reads all manifests in the directory, and returns their pods by UID. If two pods have the
    /// same namespace and name, only the pod whose file name sorts first is used.
    pub(crate) fn read(&self) -> BTreeMap<String, Pod> {
        let mut pods = BTreeMap::new();
        for (file, content) in self.read_visible_files() {
            let parsed = content
                .map_err(anyhow::Error::from)
                .and_then(|bytes| parse_manifest(&bytes, &file, &self.node_name));
            match parsed {
                Ok(pod) if pods.values().any(|earlier| has_same_name(earlier, &pod)) => {
                    warn!(
                        file = %file.display(),
                        "static pod ignored, because an earlier file defines a pod with the same \
                         name"
                    );
                }
                Ok(pod) => {
                    pods.insert(uid(&pod).to_owned(), pod);
                }
                Err(error) => {
                    warn!(
                        file = %file.display(),
                        error = describe(&error),
                        "static pod ignored, because its manifest is invalid or cannot be read"
                    );
                }
            }
        }
        pods
    }

    /// Returns the path and content of each file in the directory, sorted by path. Hidden files are
    /// skipped, because editors use hidden names for incomplete files.
    fn read_visible_files(&self) -> Vec<(PathBuf, io::Result<Vec<u8>>)> {
        let entries = match std::fs::read_dir(&self.path) {
            Ok(entries) => entries,
            Err(error) => return vec![(self.path.clone(), Err(error))],
        };
        let visible_files = entries.filter_map(Result::ok).filter(|entry| {
            let is_hidden = entry.file_name().as_encoded_bytes().starts_with(b".");
            !is_hidden && entry.path().is_file()
        });
        let mut files =
            Vec::from_iter(visible_files.map(|file| (file.path(), std::fs::read(file.path()))));
        files.sort_by(|(a, _), (b, _)| a.cmp(b));
        files
    }
}

/// Parses a manifest in YAML or JSON, and returns it as a static pod of the node called `node`.
fn parse_manifest(bytes: &[u8], file: &Path, node: &str) -> anyhow::Result<Pod> {
    let text = skiff_text::yaml::decode(bytes)?;
    let hash = manifest_hash(bytes, file, node);
    let to_pod =
        |manifest: Result<Value, skiff_text::yaml::Error>| build_static_pod(manifest?, node, &hash);

    // First read the YAML as Kubernetes does.
    let manifest =
        skiff_text::yaml::read(&text).map_err(|error| mistakes::in_text(&text).unwrap_or(error));
    let error = match to_pod(manifest) {
        Ok(pod) => return Ok(pod),
        Err(error) => error,
    };

    // A manifest that is valid only as YAML 1.2 is accepted too. Its pod may already be running,
    // and would be stopped if the manifest were rejected.
    if let Ok(pod) = to_pod(skiff_text::yaml::read_as_1_2(&text)) {
        warn!(
            file = %file.display(),
            error = describe(&error),
            "the static pod's manifest is valid only when read as YAML 1.2; put text such as yes \
             or 0440 in quotes"
        );
        return Ok(pod);
    }

    match find_common_mistake(&text) {
        Some(mistake) => Err(anyhow!("{error}; {mistake}")),
        None => Err(error),
    }
}

/// Looks for a common mistake in a manifest that is valid YAML but not a valid pod. The result
/// describes the first mistake that was found.
fn find_common_mistake(text: &str) -> Option<skiff_text::yaml::Error> {
    let document = Written::first(text)?;
    let pod_schema = Struct::named("core.v1.Pod")?;
    let pod = document.value();
    if let Some(mistake) = mistakes::in_text(text).or_else(|| document.misread()) {
        return Some(mistake);
    }
    if pod["apiVersion"] != "v1" || pod["kind"] != "Pod" {
        let field = if pod["kind"] == "Pod" { "apiVersion" } else { "kind" };
        return Some(document.at(field, "a static pod needs `apiVersion: v1` and `kind: Pod`"));
    }
    if let Some(wrong) = shape::wrong_type(&pod, pod_schema)
        && let Some(mistake) = document.wrong_type(&wrong.path, &wrong.wanted)
    {
        return Some(mistake);
    }
    if let Some(unknown_field) = shape::unknown_fields(&pod, pod_schema).first() {
        return Some(document.unknown_field(unknown_field));
    }
    document.in_mappings(&["labels", "nodeSelector", "limits", "requests"])
}

/// Hashes the node's name, the file's path and the file's content. The result is the static pod's
/// UID, in hexadecimal digits.
fn manifest_hash(bytes: &[u8], file: &Path, node: &str) -> String {
    let mut hasher = Sha256::new();
    for part in [node.as_bytes(), file.as_os_str().as_encoded_bytes(), bytes] {
        hasher.update(part);
        hasher.update([0]);
    }
    hasher.finalize().iter().take(UID_HASH_BYTES).map(|byte| format!("{byte:02x}")).collect()
}

/// Turns a parsed manifest into a static pod. Appends the node's name to the pod's name, fills in
/// the default values, and validates the result.
fn build_static_pod(mut pod: Value, node: &str, hash: &str) -> anyhow::Result<Pod> {
    if (pod["apiVersion"].as_str(), pod["kind"].as_str()) != (Some("v1"), Some("Pod")) {
        bail!("the manifest must have `apiVersion: v1` and `kind: Pod`");
    }
    let kind = catalogue::find("", "v1", "pods")
        .context("the API catalogue does not contain the resource `pods`")?;
    let unknown_fields = kind.decode(&mut pod)?;
    if let Some(field) = unknown_fields.first() {
        bail!("unknown field {field:?}");
    }
    let name = pod["metadata"]["name"].as_str().context("the manifest has no `metadata.name`")?;
    pod.put(&["metadata", "name"], json!(format!("{name}-{node}")));
    if pod["metadata"]["namespace"].as_str().is_none_or(str::is_empty) {
        pod.put(&["metadata", "namespace"], "default");
    }
    pod.put(&["spec", "nodeName"], json!(node));
    pod.put(&["metadata", "annotations", CONFIG_SOURCE], "file");
    pod.put(&["metadata", "annotations", CONFIG_HASH_ANNOTATION], json!(hash));
    kind.behaviour.default(&mut pod);
    kind.behaviour.prepare_create(&mut pod);
    let errors = kind.validate_derived(&pod);
    if let Some(error) = errors.first() {
        bail!("{}: {}", error.field, error.detail);
    }
    pod.put(&["metadata", "uid"], json!(hash));
    Ok(skiff_codec::decode(&pod)?)
}

/// Whether the two pods have the same namespace and the same name.
pub(super) fn has_same_name(pod: &Pod, other: &Pod) -> bool {
    pod.metadata.namespace == other.metadata.namespace && pod.metadata.name == other.metadata.name
}

/// Whether a UID belongs to a static pod. Such a UID has only hexadecimal digits, whereas the UIDs
/// from the API server contain dashes.
pub(crate) fn is_static_uid(uid: &str) -> bool {
    uid.len() == 2 * UID_HASH_BYTES && uid.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Builds the mirror pod that represents a static pod in the API.
pub(crate) fn mirror_of(pod: &Pod) -> Pod {
    let mut mirror = pod.clone();
    mirror.status = None;
    mirror.metadata.uid = None;
    // Taints never evict a static pod, so they must not evict its mirror pod either.
    mirror.spec.get_or_insert_default().tolerations.get_or_insert_default().push(Toleration {
        operator: Some("Exists".into()),
        effect: Some("NoExecute".into()),
        ..Toleration::default()
    });
    let annotations = mirror.metadata.annotations.get_or_insert_default();
    annotations.insert(CONFIG_MIRROR.to_owned(), uid(pod).to_owned());
    mirror
}

#[cfg(test)]
mod tests {
    use skiff_api::pod::{is_static, mirrored_uid};

    use super::*;

    const MANIFEST: &str = "
apiVersion: v1
kind: Pod
metadata: {name: web}
spec: {containers: [{name: a, image: 'img:1'}]}
";

    #[test]
    fn a_manifest_is_a_pod_of_its_node() {
        let file = Path::new("/etc/pods/web.yaml");
        let pod = parse_manifest(MANIFEST.as_bytes(), file, "n1").unwrap();
        assert_eq!(pod.metadata.name.as_deref(), Some("web-n1"));
        assert_eq!(pod.metadata.namespace.as_deref(), Some("default"));
        assert_eq!(pod.spec.as_ref().unwrap().node_name.as_deref(), Some("n1"));
        assert_eq!(pod.spec.as_ref().unwrap().restart_policy.as_deref(), Some("Always"));
        assert!(is_static(&pod) && is_static_uid(uid(&pod)));
        assert!(!is_static_uid("8b0ad6a4-6c3e-4d5c-9a43-3d0c4c6a6f3b"));
        let mirror = mirror_of(&pod);
        assert_eq!(mirrored_uid(&mirror), pod.metadata.uid.as_deref());
        assert!(!is_static(&mirror) && mirror.metadata.uid.is_none());
        // The same manifest always gives the same pod. A different content, path or node gives a
        // different UID.
        assert_eq!(parse_manifest(MANIFEST.as_bytes(), file, "n1").unwrap(), pod);
        for (text, file, node) in [
            (MANIFEST.replace("img:1", "img:2"), "/etc/pods/web.yaml", "n1"),
            (MANIFEST.to_owned(), "/etc/pods/copy.yaml", "n1"),
            (MANIFEST.to_owned(), "/etc/pods/web.yaml", "n2"),
        ] {
            let other = parse_manifest(text.as_bytes(), Path::new(file), node).unwrap();
            assert_ne!(other.metadata.uid, pod.metadata.uid);
        }
    }

    #[test]
    fn a_manifest_is_read_as_kubernetes_reads_it() {
        let spec = "hostNetwork: yes, securityContext: {<<: {runAsUser: 5}}, \
            volumes: [{name: v, downwardAPI: {defaultMode: 0440}}], containers";
        let text = MANIFEST.replace("containers", spec);
        let spec = json!(parse_manifest(text.as_bytes(), Path::new("/f"), "n1").unwrap().spec);
        assert_eq!(spec["volumes"][0]["downwardAPI"]["defaultMode"], 0o440);
        assert_eq!(spec["hostNetwork"], true);
        assert_eq!(spec["securityContext"]["runAsUser"], 5);
    }

    #[test]
    fn a_manifest_that_a_released_version_ran_still_runs() {
        let args = ["yes", "N", "off", "0440", "-007", "089", "1_000", "1_0.5", "0XF", "0b-1"];
        let fields = format!(
            "args: [{}], tty: true, securityContext: {{runAsUser: 0}}, image",
            args.join(", ")
        );
        let pod =
            parse_manifest(MANIFEST.replace("image", &fields).as_bytes(), Path::new("/f"), "n1");
        assert_eq!(json!(pod.unwrap().spec)["containers"][0]["args"], json!(args));
        let labelled = MANIFEST.replace("web", "web, labels: {null: a, 1.10: b}");
        let labels =
            parse_manifest(labelled.as_bytes(), Path::new("/f"), "n1").unwrap().metadata.labels;
        assert_eq!(json!(labels), json!({"null": "a", "1.10": "b"}));
    }

    #[test]
    fn invalid_manifests_are_reported() {
        let cases = [
            ("{", "did not find"),
            (
                "kind: Service\napiVersion: v1",
                "the manifest must have `apiVersion: v1` and `kind: Pod`",
            ),
            (&MANIFEST.replace("image", "imag"), "unknown field"),
            (&MANIFEST.replace("{name: web}", "{}"), "the manifest has no `metadata.name`"),
            (&MANIFEST.replace("name: a,", "name: A_,"), "spec.containers[0].name"),
            (
                &MANIFEST.replace("kind: ", "kind:\u{a0}"),
                "line 3, column 6: found a no-break space",
            ),
            (&MANIFEST.replace("Pod", "pod"), "line 3: a static pod needs"),
            (&MANIFEST.replace("name: a,", "tty: 'true',"), "line 5: spec.containers[0].tty must"),
        ];
        for (text, expected) in cases {
            let error =
                parse_manifest(text.as_bytes(), Path::new("/f"), "n1").unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }

    #[tokio::test]
    async fn directory_changes_are_noticed() {
        let dir = tempfile::tempdir().unwrap();
        let manifests = ManifestDir::open(dir.path(), "n1").unwrap();
        assert!(manifests.read().is_empty());
        std::fs::write(dir.path().join("web.yaml"), MANIFEST).unwrap();
        std::fs::write(dir.path().join(".web.yaml.swp"), "half").unwrap();
        std::fs::write(dir.path().join("bad.yaml"), "no pod").unwrap();
        manifests.changed().await.unwrap();
        assert_eq!(manifests.read().len(), 1, "what is no pod hinders no other");
        std::fs::remove_file(dir.path().join("web.yaml")).unwrap();
        manifests.changed().await.unwrap();
        assert!(manifests.read().is_empty());
        assert!(ManifestDir::open(&dir.path().join("none"), "n1").is_err());
    }

    #[tokio::test]
    async fn links_are_noticed_and_backup_copies_ignored() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("web.yaml.bak"), MANIFEST.replace("img:1", "old")).unwrap();
        std::fs::write(dir.path().join(".target"), MANIFEST).unwrap();
        let manifests = ManifestDir::open(dir.path(), "n1").unwrap();
        std::os::unix::fs::symlink(".target", dir.path().join("web.yaml")).unwrap();
        manifests.changed().await.unwrap();
        let image = |pod: Pod| json!(pod.spec)["containers"][0]["image"].clone();
        assert_eq!(manifests.read().into_values().map(image).collect::<Vec<_>>(), ["img:1"]);
    }
}
