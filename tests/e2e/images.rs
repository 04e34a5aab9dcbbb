//! Images: a private registry, and garbage collection on a full disk.

use std::io::Write as _;
use std::time::Duration;

use serde_json::{Value, json};
use skiff_tests::{Dockerd, Dockers, Registry, Shared, eventually, run, skiffctl, step};

const BUSYBOX: &str = "skiff-example/busybox:latest";
const MIB: usize = 1 << 20;
const LIMIT: Duration = Duration::from_secs(60);

/// A pod with one container; `more` goes into its spec.
fn pod(name: &str, image: &str, policy: &str, more: Value) -> Value {
    let mut spec = json!({"terminationGracePeriodSeconds": 0, "containers": [
        {"name": "c", "image": image, "imagePullPolicy": policy, "command": ["sleep", "3600"]}]});
    spec.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec})
}

/// The status of a pod's container, once `accept` takes it.
fn wait(lab: &Dockers, name: &str, accept: impl Fn(&Value) -> bool) -> Value {
    eventually(name, LIMIT, || {
        let said = lab.kubectl(&["get", "pod", name, "-o", "json"]).result()?;
        let pod: Value = serde_json::from_str(&said).map_err(|error| error.to_string())?;
        let status = &pod["status"]["containerStatuses"][0];
        if accept(status) { Ok(status.clone()) } else { Err(pod["status"].to_string()) }
    })
}

fn runs(status: &Value) -> bool {
    status["state"]["running"].is_object()
}

/// Waits until a pod's image cannot be pulled, and both its status and its events
/// contain `why`.
fn refused(lab: &Dockers, name: &str, why: &str) {
    let of = |status: &Value, key: &str| {
        status["state"]["waiting"][key].as_str().unwrap_or_default().to_owned()
    };
    wait(lab, name, |status| {
        matches!(of(status, "reason").as_str(), "ErrImagePull" | "ImagePullBackOff")
            && of(status, "message").contains(why)
    });
    let field = format!("involvedObject.name={name}");
    let path = r#"jsonpath={range .items[*]}{.reason}: {.message}{"\n"}{end}"#;
    let events = ["get", "events", "--field-selector", &field, "-o", path];
    lab.wait("its events", LIMIT, &events, |told| {
        let pulled =
            |line: &str| line.starts_with("Failed: Failed to pull image \"") && line.contains(why);
        told.lines().any(pulled) && told.contains("Failed: Error: ErrImagePull")
    });
}

/// A secret with the password of the registry.
fn secret(name: &str, password: &str) -> Value {
    let entry = json!({"username": Registry::USER, "password": password});
    let config = json!({"auths": {Registry::HOST: entry}}).to_string();
    json!({
        "apiVersion": "v1", "kind": "Secret", "metadata": {"name": name},
        "type": "kubernetes.io/dockerconfigjson", "stringData": {".dockerconfigjson": config},
    })
}

/// A node with a private registry, and an image in both.
struct Private {
    // Dropped in this order: the registry runs in the network namespace of the node.
    registry: Option<Registry>,
    lab: Dockers,
    /// The id of the image, and its name by digest.
    id: String,
    exact: String,
}

/// Name of the image in the registry.
const IMAGE: &str = "127.0.0.1:5000/team/tool:1";

static PRIVATE: Shared<Private> = Shared::new(|| {
    let mut lab = Dockers::up(&[false]);
    let docker = lab.docker(1);
    docker.give(BUSYBOX);
    let id = docker.docker(&["inspect", "-f", "{{.Id}}", BUSYBOX]).ok().trim().to_owned();
    let registry = Registry::start(docker);
    let digest = registry.push(docker, BUSYBOX, IMAGE);
    let exact = format!("{}/team/tool@{digest}", Registry::HOST);
    lab.apply(&[secret("right", Registry::PASSWORD), secret("wrong", "close sesame")]);
    Private { registry: Some(registry), lab, id, exact }
});

impl Private {
    /// Deletes all pods, and leaves the node only images without a password, or only the
    /// one with it.
    fn begin(&mut self, with_password: bool) {
        self.lab.kubectl(&["delete", "pod", "--all", "--now"]).ok();
        if with_password {
            // Docker must not know the image under a name without a password. This comes
            // before the pull: the agent remembers an image, with its names, for a second.
            forget(self.lab.docker(1), BUSYBOX);
            self.lab.apply(&[pod("puller", IMAGE, "Always", with("right"))]);
            wait(&self.lab, "puller", runs);
        } else {
            let docker = self.lab.docker(1);
            docker.give(BUSYBOX);
            forget(docker, IMAGE);
            forget(docker, &self.exact);
        }
    }
}

/// Removes a name of an image. Docker refuses that while a container that was made by
/// this name is being removed.
fn forget(docker: &Dockerd, name: &str) {
    eventually(&format!("{name} is removed"), LIMIT, || {
        let said = docker.docker(&["rmi", name]);
        if said.code == 0 || said.stderr.contains("No such image") {
            Ok(())
        } else {
            Err(said.stderr)
        }
    });
}

/// The part of a pod's spec that names an image pull secret.
fn with(secret: &str) -> Value {
    json!({"imagePullSecrets": [{"name": secret}]})
}

/// That store has other messages, and gives a digest to images from no registry.
fn has_containerd_store(lab: &mut Dockers) -> bool {
    let status = lab.docker(1).docker(&["info", "--format", "{{.DriverStatus}}"]).ok();
    status.contains("io.containerd.snapshotter")
}

#[test]
fn pulls_without_the_password_fail_with_a_reason() {
    let mut private = PRIVATE.get();
    private.begin(false);
    let wrong =
        if has_containerd_store(&mut private.lab) { "401 Unauthorized" } else { "unauthorized" };
    let lab = &private.lab;
    let none = format!("{}/team/none:1", Registry::HOST);
    lab.apply(&[
        pod("without", IMAGE, "IfNotPresent", json!({})),
        pod("mistaken", IMAGE, "IfNotPresent", with("wrong")),
        pod("nameless", &none, "IfNotPresent", with("right")),
    ]);
    refused(lab, "without", "no basic auth credentials");
    refused(lab, "mistaken", wrong);
    refused(lab, "nameless", "not found");
    wait(lab, "without", |status| {
        let waiting = &status["state"]["waiting"];
        waiting["reason"] == "ImagePullBackOff"
            && waiting["message"].as_str().unwrap().contains("no basic auth credentials")
    });
}

#[test]
fn pulls_take_secrets_of_pods_and_service_accounts() {
    let mut private = PRIVATE.get();
    private.begin(false);
    let Private { lab, exact, .. } = &*private;
    let account = json!({
        "apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "puller"},
        "imagePullSecrets": [{"name": "right"}],
    });
    let puller = json!({"serviceAccountName": "puller"});
    lab.apply(&[account, pod("own", IMAGE, "IfNotPresent", with("right"))]);
    let mut mounting = pod("mounting", BUSYBOX, "Never", with("right"));
    mounting["spec"]["volumes"] =
        json!([{"name": "v", "image": {"reference": IMAGE, "pullPolicy": "Always"}}]);
    mounting["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "v", "mountPath": "/v"}]);
    let own = wait(lab, "own", runs);
    assert_eq!(own["imageID"], **exact, "a pulled image is reported by its digest");
    lab.apply(&[
        pod("account", IMAGE, "Always", puller),
        pod("exact", exact, "Always", with("right")),
        mounting,
        pod("asked", IMAGE, "Always", json!({})),
    ]);
    for name in ["account", "exact"] {
        assert_eq!(wait(lab, name, runs)["imageID"], **exact, "{name}");
    }
    wait(lab, "mounting", runs);
    let inside = lab.kubectl(&["exec", "mounting", "--", "ls", "/v/bin"]).ok();
    assert!(inside.contains("busybox"), "the image of a volume as well: {inside}");
    // The policy `Always` needs the password even for an image that is on the node.
    refused(lab, "asked", "no basic auth credentials");
}

#[test]
fn images_on_the_node_need_the_password() {
    let mut private = PRIVATE.get();
    private.begin(true);
    let Private { lab, exact, id, .. } = &*private;
    lab.apply(&[
        secret("again", Registry::PASSWORD),
        pod("present", IMAGE, "IfNotPresent", json!({})),
        pod("by-id", id, "Never", json!({})),
        pod("never", exact, "Never", with("wrong")),
        pod("again", exact, "Never", with("again")),
    ]);
    refused(lab, "present", "no basic auth credentials");
    for name in ["by-id", "never"] {
        let waits = wait(lab, name, |status| status["state"]["waiting"]["message"].is_string());
        let waiting = &waits["state"]["waiting"];
        assert_eq!(waiting["reason"], "ErrImageNeverPull", "{waiting}");
        let said = waiting["message"].as_str().unwrap();
        assert!(said.contains("image pull secret that this pod does not bring"), "{said}");
    }
    wait(lab, "again", runs);
}

#[test]
fn without_the_registry_only_images_on_the_node_start() {
    let mut private = PRIVATE.get();
    private.begin(true);
    private.registry = None;
    let Private { lab, exact, .. } = &*private;
    lab.apply(&[
        pod("kept", exact, "IfNotPresent", with("right")),
        pod("away", IMAGE, "Always", with("right")),
    ]);
    wait(lab, "kept", runs);
    refused(lab, "away", "connection refused");
    drop(private);
    // The next test gets another registry.
    PRIVATE.remove();
}

#[test]
fn images_from_no_registry_are_reported_by_their_id() {
    let mut private = PRIVATE.get();
    private.begin(false);
    private.lab.apply(&[pod("local", BUSYBOX, "IfNotPresent", json!({}))]);
    let name = if has_containerd_store(&mut private.lab) {
        "docker.io/skiff-example/busybox@"
    } else {
        ""
    };
    assert_eq!(wait(&private.lab, "local", runs)["imageID"], format!("{name}{}", private.id));
}

/// Size of the runtime's disk and of an image, in MiB.
const DISK: u32 = 400;
const IMAGE_SIZE: usize = 40;

/// Creates an image of that size that shares no layer with the others.
fn make(docker: &Dockerd, name: &str) {
    let mut blob = tempfile::NamedTempFile::new().unwrap();
    blob.write_all(name.as_bytes()).unwrap();
    for _ in 0..IMAGE_SIZE {
        blob.write_all(&vec![b'x'; MIB]).unwrap();
    }
    docker.docker(&["create", "--name", "made", BUSYBOX]).ok();
    docker.docker(&["cp", blob.path().to_str().unwrap(), "made:/blob"]).ok();
    docker.docker(&["commit", "made", name]).ok();
    docker.docker(&["rm", "made"]).ok();
}

#[test]
fn image_garbage_collection() {
    let mut lab = Dockers::planned(&[false], Some(DISK));
    // Five images are below the high mark, six are not; four are below the low one.
    lab.set("SKIFF_IMAGE_GC_HIGH_THRESHOLD", "56");
    lab.set("SKIFF_IMAGE_GC_LOW_THRESHOLD", "43");
    lab.set("SKIFF_MINIMUM_IMAGE_TTL_DURATION", "0s");
    lab.begin(1, 1);
    lab.docker(1).give(BUSYBOX);

    let registry = Registry::start(lab.docker(1));
    lab.apply(&[secret("right", Registry::PASSWORD)]);

    step("build one image, load one, and pull three");
    let archive = tempfile::NamedTempFile::new().unwrap();
    let docker = lab.docker(1);
    let archive = archive.path().to_str().unwrap();
    make(docker, "theirs:1");
    make(docker, "loaded:1");
    docker.docker(&["save", "--output", archive, "loaded:1"]).ok();
    docker.docker(&["rmi", "loaded:1"]).ok();
    run(skiffctl(&lab.kubeconfig(), &["image", "load", archive]), None).ok();
    let pull = |lab: &mut Dockers, name: &str| {
        let docker = lab.docker(1);
        let image = format!("{}/{name}:1", Registry::HOST);
        make(docker, &image);
        registry.push(docker, &image, &image);
        lab.apply(&[pod(name, &image, "IfNotPresent", with("right"))]);
        wait(lab, name, runs);
    };
    for name in ["used", "first", "second"] {
        pull(&mut lab, name);
    }
    let left = |lab: &mut Dockers| {
        let said = lab.docker(1).docker(&["images", "--format", "{{.Repository}}"]).ok();
        let names = ["theirs", "loaded", "used", "first", "second", "third"];
        Vec::from_iter(names.into_iter().filter(|name| said.lines().any(|it| it.ends_with(name))))
    };
    let containers = |lab: &mut Dockers, name: &str| {
        let filter = format!("ancestor={}/{name}:1", Registry::HOST);
        lab.docker(1).docker(&["ps", "--all", "--quiet", "--filter", &filter]).ok()
    };

    step("stop using two");
    lab.kubectl(&["delete", "pod", "first", "second"]).ok();
    eventually("their containers are gone", LIMIT, || {
        let said = containers(&mut lab, "first") + &containers(&mut lab, "second");
        if said.is_empty() { Ok(()) } else { Err(said) }
    });
    assert_eq!(left(&mut lab), ["theirs", "loaded", "used", "first", "second"]);

    step("another image fills the disk: the unused ones from the registry are deleted");
    pull(&mut lab, "third");
    let expected = ["theirs", "loaded", "used", "third"];
    eventually("room is made", LIMIT, || {
        let left = left(&mut lab);
        if left == expected { Ok(()) } else { Err(format!("{left:?}")) }
    });
    assert_eq!(containers(&mut lab, "used").lines().count(), 1);
}
