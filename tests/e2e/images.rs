//! Tests image pulls from a private registry, and the garbage collection of images when the disk
//! fills up.

use std::io::Write as _;
use std::time::Duration;

use serde_json::{Value, json};
use skiff_tests::{Dockerd, Dockers, Registry, Shared, eventually, run, skiffctl, step};

const BUSYBOX: &str = "skiff-example/busybox:latest";
const MIB: usize = 1 << 20;
const LIMIT: Duration = Duration::from_secs(60);

/// Builds a pod with one sleeping container. The fields of `extra_spec` are added to the pod's
/// spec.
fn sleeping_pod(name: &str, image: &str, policy: &str, extra_spec: Value) -> Value {
    let mut spec = json!({"terminationGracePeriodSeconds": 0, "containers": [
        {"name": "c", "image": image, "imagePullPolicy": policy, "command": ["sleep", "3600"]}]});
    spec.as_object_mut().unwrap().extend(extra_spec.as_object().unwrap().clone());
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec})
}

/// Waits until `accept` returns true for the status of the pod's first container, and returns that
/// status.
fn wait_for_container_status(lab: &Dockers, name: &str, accept: impl Fn(&Value) -> bool) -> Value {
    eventually(name, LIMIT, || {
        let output = lab.kubectl(&["get", "pod", name, "-o", "json"]).result()?;
        let pod: Value = serde_json::from_str(&output).map_err(|error| error.to_string())?;
        let status = &pod["status"]["containerStatuses"][0];
        if accept(status) { Ok(status.clone()) } else { Err(pod["status"].to_string()) }
    })
}

fn is_running(status: &Value) -> bool {
    status["state"]["running"].is_object()
}

/// Waits until a pod reports a failed image pull. Both the pod's status and its Events must contain
/// the text `cause`.
fn wait_for_pull_failure(lab: &Dockers, name: &str, cause: &str) {
    let waiting_field = |status: &Value, key: &str| {
        status["state"]["waiting"][key].as_str().unwrap_or_default().to_owned()
    };
    wait_for_container_status(lab, name, |status| {
        matches!(waiting_field(status, "reason").as_str(), "ErrImagePull" | "ImagePullBackOff")
            && waiting_field(status, "message").contains(cause)
    });
    let field = format!("involvedObject.name={name}");
    let path = r#"jsonpath={range .items[*]}{.reason}: {.message}{"\n"}{end}"#;
    let events = ["get", "events", "--field-selector", &field, "-o", path];
    lab.wait("the pod's Events", LIMIT, &events, |messages| {
        let is_pull_failure = |line: &str| {
            line.starts_with("Failed: Failed to pull image \"") && line.contains(cause)
        };
        messages.lines().any(is_pull_failure) && messages.contains("Failed: Error: ErrImagePull")
    });
}

/// Builds an image pull Secret for the test registry, with the given password.
fn pull_secret(name: &str, password: &str) -> Value {
    let entry = json!({"username": Registry::USER, "password": password});
    let config = json!({"auths": {Registry::HOST: entry}}).to_string();
    json!({
        "apiVersion": "v1", "kind": "Secret", "metadata": {"name": name},
        "type": "kubernetes.io/dockerconfigjson", "stringData": {".dockerconfigjson": config},
    })
}

/// A lab of one node, and a private registry that contains a copy of the node's busybox image.
struct PrivateRegistryLab {
    // Fields are dropped in the order of their declaration. The registry must be dropped before the
    // lab, because the registry runs in the node's network namespace.
    registry: Option<Registry>,
    lab: Dockers,
    /// The ID that Docker gives to the test image.
    image_id: String,
    /// The reference that specifies the test image in the registry by its digest.
    digest_reference: String,
}

/// The name and tag of the test image in the private registry.
const IMAGE: &str = "127.0.0.1:5000/team/tool:1";

static REGISTRY_LAB: Shared<PrivateRegistryLab> = Shared::new(|| {
    let mut lab = Dockers::up(&[false]);
    let docker = lab.docker(1);
    docker.give(BUSYBOX);
    let id = docker.docker(&["inspect", "-f", "{{.Id}}", BUSYBOX]).ok().trim().to_owned();
    let registry = Registry::start(docker);
    let digest = registry.push(docker, BUSYBOX, IMAGE);
    let exact = format!("{}/team/tool@{digest}", Registry::HOST);
    lab.apply(&[pull_secret("right", Registry::PASSWORD), pull_secret("wrong", "close sesame")]);
    PrivateRegistryLab { registry: Some(registry), lab, image_id: id, digest_reference: exact }
});

impl PrivateRegistryLab {
    /// Prepares the node for a test: deletes all pods, and sets up the node's images.
    ///
    /// If `with_password` is true, the node has the test image only under its name in the private
    /// registry, which needs a password. Otherwise, the node has the image only under its public
    /// name.
    fn reset_pods_and_images(&mut self, with_password: bool) {
        self.lab.kubectl(&["delete", "pod", "--all", "--now"]).ok();
        if with_password {
            // Docker must not know the image under a name that needs no password. Remove that name
            // before the pull, because the agent caches an image and its names for one second.
            remove_image_name(self.lab.docker(1), BUSYBOX);
            self.lab.apply(&[sleeping_pod("puller", IMAGE, "Always", with_pull_secret("right"))]);
            wait_for_container_status(&self.lab, "puller", is_running);
        } else {
            let docker = self.lab.docker(1);
            docker.give(BUSYBOX);
            remove_image_name(docker, IMAGE);
            remove_image_name(docker, &self.digest_reference);
        }
    }
}

/// Removes one name of an image, with retries. Docker refuses the removal while it is still
/// deleting a container that was created from this name.
fn remove_image_name(docker: &Dockerd, name: &str) {
    eventually(&format!("{name} is removed"), LIMIT, || {
        let output = docker.docker(&["rmi", name]);
        if output.code == 0 || output.stderr.contains("No such image") {
            Ok(())
        } else {
            Err(output.stderr)
        }
    });
}

/// Builds the part of a pod's spec that refers to an image pull Secret.
fn with_pull_secret(secret: &str) -> Value {
    json!({"imagePullSecrets": [{"name": secret}]})
}

/// Returns true if the node's Docker uses the containerd image store. That store has different
/// error messages, and gives a digest even to images that come from no registry.
fn has_containerd_store(lab: &mut Dockers) -> bool {
    let status = lab.docker(1).docker(&["info", "--format", "{{.DriverStatus}}"]).ok();
    status.contains("io.containerd.snapshotter")
}

#[test]
fn pulls_without_the_password_fail_with_a_reason() {
    let mut private = REGISTRY_LAB.get();
    private.reset_pods_and_images(false);
    let wrong_password_error =
        if has_containerd_store(&mut private.lab) { "401 Unauthorized" } else { "unauthorized" };
    let lab = &private.lab;
    let missing_image = format!("{}/team/none:1", Registry::HOST);
    lab.apply(&[
        sleeping_pod("without", IMAGE, "IfNotPresent", json!({})),
        sleeping_pod("mistaken", IMAGE, "IfNotPresent", with_pull_secret("wrong")),
        sleeping_pod("nameless", &missing_image, "IfNotPresent", with_pull_secret("right")),
    ]);
    wait_for_pull_failure(lab, "without", "no basic auth credentials");
    wait_for_pull_failure(lab, "mistaken", wrong_password_error);
    wait_for_pull_failure(lab, "nameless", "not found");
    wait_for_container_status(lab, "without", |status| {
        let waiting = &status["state"]["waiting"];
        waiting["reason"] == "ImagePullBackOff"
            && waiting["message"].as_str().unwrap().contains("no basic auth credentials")
    });
}

#[test]
fn pulls_take_secrets_of_pods_and_service_accounts() {
    let mut private = REGISTRY_LAB.get();
    private.reset_pods_and_images(false);
    let PrivateRegistryLab { lab, digest_reference: exact, .. } = &*private;
    let account = json!({
        "apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "puller"},
        "imagePullSecrets": [{"name": "right"}],
    });
    let puller = json!({"serviceAccountName": "puller"});
    lab.apply(&[account, sleeping_pod("own", IMAGE, "IfNotPresent", with_pull_secret("right"))]);
    let mut mounting = sleeping_pod("mounting", BUSYBOX, "Never", with_pull_secret("right"));
    mounting["spec"]["volumes"] =
        json!([{"name": "v", "image": {"reference": IMAGE, "pullPolicy": "Always"}}]);
    mounting["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "v", "mountPath": "/v"}]);
    let container_status = wait_for_container_status(lab, "own", is_running);
    assert_eq!(container_status["imageID"], **exact, "a pulled image is reported by its digest");
    lab.apply(&[
        sleeping_pod("account", IMAGE, "Always", puller),
        sleeping_pod("exact", exact, "Always", with_pull_secret("right")),
        mounting,
        sleeping_pod("asked", IMAGE, "Always", json!({})),
    ]);
    for name in ["account", "exact"] {
        assert_eq!(wait_for_container_status(lab, name, is_running)["imageID"], **exact, "{name}");
    }
    wait_for_container_status(lab, "mounting", is_running);
    let inside = lab.kubectl(&["exec", "mounting", "--", "ls", "/v/bin"]).ok();
    assert!(
        inside.contains("busybox"),
        "the pull Secret must also work for an image volume: {inside}"
    );
    // The policy `Always` needs the password even for an image that is on the node.
    wait_for_pull_failure(lab, "asked", "no basic auth credentials");
}

#[test]
fn images_on_the_node_need_the_password() {
    let mut private = REGISTRY_LAB.get();
    private.reset_pods_and_images(true);
    let PrivateRegistryLab { lab, digest_reference: exact, image_id: id, .. } = &*private;
    lab.apply(&[
        pull_secret("again", Registry::PASSWORD),
        sleeping_pod("present", IMAGE, "IfNotPresent", json!({})),
        sleeping_pod("by-id", id, "Never", json!({})),
        sleeping_pod("never", exact, "Never", with_pull_secret("wrong")),
        sleeping_pod("again", exact, "Never", with_pull_secret("again")),
    ]);
    wait_for_pull_failure(lab, "present", "no basic auth credentials");
    for name in ["by-id", "never"] {
        let container_status = wait_for_container_status(lab, name, |status| {
            status["state"]["waiting"]["message"].is_string()
        });
        let waiting = &container_status["state"]["waiting"];
        assert_eq!(waiting["reason"], "ErrImageNeverPull", "{waiting}");
        let message = waiting["message"].as_str().unwrap();
        assert!(message.contains("image pull secret that this pod does not have"), "{message}");
    }
    wait_for_container_status(lab, "again", is_running);
}

#[test]
fn without_the_registry_only_images_on_the_node_start() {
    let mut private = REGISTRY_LAB.get();
    private.reset_pods_and_images(true);
    private.registry = None;
    let PrivateRegistryLab { lab, digest_reference: exact, .. } = &*private;
    lab.apply(&[
        sleeping_pod("kept", exact, "IfNotPresent", with_pull_secret("right")),
        sleeping_pod("away", IMAGE, "Always", with_pull_secret("right")),
    ]);
    wait_for_container_status(lab, "kept", is_running);
    wait_for_pull_failure(lab, "away", "connection refused");
    drop(private);
    // This test has stopped the registry. Remove the shared lab, so that the next test gets a new
    // lab and registry.
    REGISTRY_LAB.remove();
}

#[test]
fn images_from_no_registry_are_reported_by_their_id() {
    let mut private = REGISTRY_LAB.get();
    private.reset_pods_and_images(false);
    private.lab.apply(&[sleeping_pod("local", BUSYBOX, "IfNotPresent", json!({}))]);
    let name = if has_containerd_store(&mut private.lab) {
        "docker.io/skiff-example/busybox@"
    } else {
        ""
    };
    assert_eq!(
        wait_for_container_status(&private.lab, "local", is_running)["imageID"],
        format!("{name}{}", private.image_id)
    );
}

/// The size of the disk on which Docker stores images, in MiB.
const DISK_MIB: u32 = 400;
/// The size of the data that is added to each generated image, in MiB.
const IMAGE_SIZE_MIB: usize = 40;

/// Creates an image that adds a layer of `IMAGE_SIZE_MIB` to busybox. No other image shares that
/// layer.
fn make_large_image(docker: &Dockerd, name: &str) {
    let mut blob = tempfile::NamedTempFile::new().unwrap();
    blob.write_all(name.as_bytes()).unwrap();
    for _ in 0..IMAGE_SIZE_MIB {
        blob.write_all(&vec![b'x'; MIB]).unwrap();
    }
    docker.docker(&["create", "--name", "made", BUSYBOX]).ok();
    docker.docker(&["cp", blob.path().to_str().unwrap(), "made:/blob"]).ok();
    docker.docker(&["commit", "made", name]).ok();
    docker.docker(&["rm", "made"]).ok();
}

#[test]
fn image_garbage_collection() {
    let mut lab = Dockers::planned(&[false], Some(DISK_MIB));
    // With five images, the disk usage is below the high threshold, and with six images it is
    // above. With four images, the usage is below the low threshold.
    lab.set("SKIFF_IMAGE_GC_HIGH_THRESHOLD", "56");
    lab.set("SKIFF_IMAGE_GC_LOW_THRESHOLD", "43");
    lab.set("SKIFF_MINIMUM_IMAGE_TTL_DURATION", "0s");
    lab.begin(1, 1);
    lab.docker(1).give(BUSYBOX);

    let registry = Registry::start(lab.docker(1));
    lab.apply(&[pull_secret("right", Registry::PASSWORD)]);

    step("build one image, load one, and pull three");
    let archive = tempfile::NamedTempFile::new().unwrap();
    let docker = lab.docker(1);
    let archive = archive.path().to_str().unwrap();
    make_large_image(docker, "theirs:1");
    make_large_image(docker, "loaded:1");
    docker.docker(&["save", "--output", archive, "loaded:1"]).ok();
    docker.docker(&["rmi", "loaded:1"]).ok();
    run(skiffctl(&lab.kubeconfig(), &["image", "load", archive]), None).ok();
    let pull = |lab: &mut Dockers, name: &str| {
        let docker = lab.docker(1);
        let image = format!("{}/{name}:1", Registry::HOST);
        make_large_image(docker, &image);
        registry.push(docker, &image, &image);
        lab.apply(&[sleeping_pod(name, &image, "IfNotPresent", with_pull_secret("right"))]);
        wait_for_container_status(lab, name, is_running);
    };
    for name in ["used", "first", "second"] {
        pull(&mut lab, name);
    }
    let remaining_images = |lab: &mut Dockers| {
        let listed = lab.docker(1).docker(&["images", "--format", "{{.Repository}}"]).ok();
        let is_listed = |name: &str| listed.lines().any(|line| line.ends_with(name));
        let names = ["theirs", "loaded", "used", "first", "second", "third"];
        Vec::from_iter(names.into_iter().filter(|&name| is_listed(name)))
    };
    let containers = |lab: &mut Dockers, name: &str| {
        let filter = format!("ancestor={}/{name}:1", Registry::HOST);
        lab.docker(1).docker(&["ps", "--all", "--quiet", "--filter", &filter]).ok()
    };

    step("stop using two of the pulled images");
    lab.kubectl(&["delete", "pod", "first", "second"]).ok();
    eventually("their containers are gone", LIMIT, || {
        let container_ids = containers(&mut lab, "first") + &containers(&mut lab, "second");
        if container_ids.is_empty() { Ok(()) } else { Err(container_ids) }
    });
    assert_eq!(remaining_images(&mut lab), ["theirs", "loaded", "used", "first", "second"]);

    step("another image fills the disk: the unused ones from the registry are deleted");
    pull(&mut lab, "third");
    let expected = ["theirs", "loaded", "used", "third"];
    eventually("room is made", LIMIT, || {
        let remaining = remaining_images(&mut lab);
        if remaining == expected { Ok(()) } else { Err(format!("{remaining:?}")) }
    });
    assert_eq!(containers(&mut lab, "used").lines().count(), 1);
}
