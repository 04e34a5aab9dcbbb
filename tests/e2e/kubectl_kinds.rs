//! Tests every generic `kubectl` command on one object of every stored kind. Each test runs with
//! the installed `kubectl` and with the oldest supported version.
//!
//! Each command gets all objects in one manifest, so that a single `kubectl` process handles all
//! kinds and prints one line for each object. The objects are the samples that the API server's
//! tests use.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::Deserialize as _;
use serde_json::{Value, json};
use skiff_tests::{Kubectl, Master, Shared, eventually, repository, run, step};

const LIMIT: Duration = Duration::from_secs(30);

/// A sample object of one kind, and a valid merge patch for that object.
struct SampleWithPatch {
    object: Value,
    change: Value,
}

fn load_samples() -> Vec<SampleWithPatch> {
    let path = repository().join("apiserver/tests/catalogue/samples.yaml");
    let text = std::fs::read_to_string(path).unwrap();
    let reader = serde_yaml::Deserializer::from_str(&text);
    let mut text = serde_yaml::Value::deserialize(reader).unwrap();
    text.apply_merge().unwrap();
    let list: Vec<Value> = serde_yaml::from_value(text).unwrap();
    list.into_iter()
        .map(|mut sample| SampleWithPatch {
            object: sample["object"].take(),
            change: sample["change"].take(),
        })
        .collect()
}

fn to_list_manifest(objects: &[Value]) -> String {
    json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string()
}

/// Returns the name that kubectl prints for an object, in the form `kind.group/name`. For the core
/// API group, the form is `kind/name`.
fn qualified_name(object: &Value) -> String {
    let kind = object["kind"].as_str().unwrap().to_lowercase();
    let name = object["metadata"]["name"].as_str().unwrap();
    match object["apiVersion"].as_str().unwrap().split_once('/') {
        Some((group, _)) => format!("{kind}.{group}/{name}"),
        None => format!("{kind}/{name}"),
    }
}

/// A master, together with one version of `kubectl` and the sample objects of all kinds. Each test
/// of this file calls one method.
struct MasterWithSamples {
    master: Master,
    samples: Vec<SampleWithPatch>,
    objects: Vec<Value>,
    /// All sample objects as one JSON manifest, which the tests pass to `kubectl -f -`.
    manifest: String,
    qualified_names: BTreeSet<String>,
}

/// The masters that all tests share. There is one master for each version of `kubectl`.
static MASTERS: Shared<Vec<MasterWithSamples>> =
    Shared::new(|| Kubectl::all().into_iter().map(MasterWithSamples::new).collect());

/// Runs a test once with each version of `kubectl`. Before each run, the sample objects are deleted
/// and created again.
fn with_each_kubectl(test: impl Fn(&MasterWithSamples)) {
    for fixture in MASTERS.get().iter() {
        step(&format!("kubectl 1.{}", fixture.master.client().minor()));
        fixture.delete_all_objects();
        fixture.master.kubectl_with("create -f -", &fixture.manifest).ok();
        test(fixture);
    }
}

#[test]
fn create_refuses_what_exists() {
    with_each_kubectl(MasterWithSamples::check_create);
}

#[test]
fn get_in_every_format_and_describe() {
    with_each_kubectl(MasterWithSamples::check_get_and_describe);
}

#[test]
fn label_annotate_and_replace() {
    with_each_kubectl(MasterWithSamples::check_label_annotate_and_replace);
}

#[test]
fn patches_of_all_types() {
    with_each_kubectl(MasterWithSamples::check_patches);
}

#[test]
fn apply_on_the_client_and_on_the_server() {
    with_each_kubectl(MasterWithSamples::check_apply);
}

#[test]
fn delete_removes_every_object() {
    with_each_kubectl(MasterWithSamples::check_delete);
}

impl MasterWithSamples {
    fn new(client: Kubectl) -> Self {
        let samples = load_samples();
        let objects: Vec<Value> = samples.iter().map(|sample| sample.object.clone()).collect();
        let qualified_names: BTreeSet<String> = objects.iter().map(qualified_name).collect();
        assert_eq!(qualified_names.len(), objects.len());
        let manifest = to_list_manifest(&objects);
        Self { master: Master::up_for(client), samples, objects, manifest, qualified_names }
    }

    /// Deletes the objects that the previous test left, and waits until they are gone. kubectl's
    /// `--wait` would be slow, because it sends at most five requests per second.
    fn delete_all_objects(&self) {
        let kubectl = |line| self.master.kubectl_with(line, &self.manifest).ok();
        kubectl("delete -f - --ignore-not-found --wait=false");
        eventually("the objects are gone", LIMIT, || {
            let remaining = kubectl("get -f - --ignore-not-found -o name");
            if remaining.is_empty() { Ok(()) } else { Err(remaining) }
        });
    }

    /// Runs a `kubectl` command on the manifest. Asserts that kubectl prints, for each sample
    /// object, the object's name followed by `expected`.
    fn assert_output_for_each_object(&self, line: &str, manifest: &str, expected: &str) {
        step(line);
        let output = self.master.kubectl_with(line, manifest).ok();
        let printed_names: BTreeSet<String> = (output.lines())
            .map(|output_line| match output_line.strip_suffix(expected) {
                Some(name) => name.trim_end().to_owned(),
                None => panic!("{line}: {output_line}, not {expected:?}"),
            })
            .collect();
        assert_eq!(printed_names, self.qualified_names, "{line}");
    }

    fn check_create(&self) {
        self.delete_all_objects();
        self.assert_output_for_each_object(
            "create --dry-run=server -f -",
            &self.manifest,
            "created (server dry run)",
        );
        self.assert_output_for_each_object("create -f -", &self.manifest, "created");
        let refused = self.master.kubectl_with("create -f -", &self.manifest).refused();
        assert_eq!(refused.matches("already exists").count(), self.objects.len(), "{refused}");
    }

    fn check_get_and_describe(&self) {
        let Self { master, objects, manifest: file, .. } = self;
        step("get, in every format");
        for format in ["", " -o wide", " -o name", " -o custom-columns=N:.metadata.name"] {
            let output = master.kubectl_with(&format!("get -f -{format}"), file).ok();
            assert!(output.lines().count() >= objects.len(), "{format}: {output}");
        }
        let names = |objects: &[Value]| objects.iter().map(qualified_name).collect::<Vec<_>>();
        assert_eq!(names(&get_current_objects(master, file)), names(objects));
        let yaml = master.kubectl_with("get -f - -o yaml", file).ok();
        let yaml: Value = serde_yaml::from_str(&yaml).unwrap();
        assert_eq!(names(yaml["items"].as_array().unwrap()), names(objects));

        step("describe");
        let described = master.kubectl_with("describe -f -", file).ok();
        let named = described.lines().filter(|line| line.starts_with("Name:")).count();
        assert_eq!(named, objects.len());
    }

    fn check_label_annotate_and_replace(&self) {
        let Self { master, objects, manifest: file, .. } = self;
        self.assert_output_for_each_object("label -f - tested=yes", file, "labeled");
        self.assert_output_for_each_object("annotate -f - tested=yes", file, "annotated");
        eventually("replace", LIMIT, || {
            // Retry, because a controller may change an object in the meantime, which causes a
            // conflict.
            let output = master
                .kubectl_with(
                    "replace -f -",
                    &to_list_manifest(&get_objects_without_server_fields(master, file)),
                )
                .result()?;
            assert_eq!(output.matches(" replaced").count(), objects.len(), "{output}");
            Ok(())
        });
        step("remove a label");
        let output = master.kubectl_with("label -f - tested-", file).ok();
        assert_eq!(output.lines().count(), objects.len(), "{output}");
        let current = get_current_objects(master, file);
        assert!(current.iter().all(|object| object["metadata"]["labels"].get("tested").is_none()));
        assert!(current.iter().all(|object| object["metadata"]["annotations"]["tested"] == "yes"));
    }

    fn check_patches(&self) {
        step("patch, of all three types");
        for sample in &self.samples {
            let object = sample.object.to_string();
            let merge = sample.change.to_string();
            let label = json!({"metadata": {"labels": {"by": "strategic"}}}).to_string();
            // The JSON patch sets the whole map of annotations. It cannot rely on the current
            // labels and annotations, because controllers maintain some of them.
            let add =
                json!({"op": "add", "path": "/metadata/annotations", "value": {"by": "json"}});
            let add = json!([add]).to_string();
            for (kind, patch) in [("merge", merge), ("strategic", label), ("json", add)] {
                let words = ["patch", "-f", "-", "--type", kind, "-p", &patch];
                let output = run(self.master.kubectl_command(&words), Some(&object)).ok();
                assert!(output.starts_with(&qualified_name(&sample.object)), "{kind}: {output}");
                assert!(output.ends_with("patched"), "{kind}: {output}");
            }
        }
    }

    fn check_apply(&self) {
        let master = &self.master;
        let wanted = to_list_manifest(&get_objects_without_server_fields(master, &self.manifest));
        self.assert_output_for_each_object("apply -f -", &wanted, "configured");
        // A second apply changes nothing, except perhaps the PodDisruptionBudget. Its selector is
        // replaced as a whole, so old clients always send the selector again.
        let again = master.kubectl_with("apply -f -", &wanted).ok();
        let changed: Vec<&str> =
            again.lines().filter(|line| !line.ends_with(" unchanged")).collect();
        let budget = ["poddisruptionbudget.policy/sample configured"];
        assert!(changed.is_empty() || changed == budget, "{changed:?}");
        assert_eq!(again.lines().count(), self.objects.len());
        let diff = master.kubectl_with("diff -f -", &wanted);
        assert_eq!((diff.code, diff.stdout.as_str()), (0, ""), "nothing differs");
        self.assert_output_for_each_object(
            "apply --server-side --force-conflicts -f -",
            &wanted,
            "serverside-applied",
        );
    }

    fn check_delete(&self) {
        step("delete");
        let output = self.master.kubectl_with("delete -f - --timeout=30s", &self.manifest).ok();
        assert_eq!(output.matches(" deleted").count(), self.objects.len(), "{output}");
        let gone =
            self.master.kubectl_with("get -f - --ignore-not-found -o name", &self.manifest).ok();
        assert_eq!(gone, "");
    }
}

/// Reads the current state of the manifest's objects from the API server.
fn get_current_objects(master: &Master, manifest: &str) -> Vec<Value> {
    let live = master.kubectl_with("get -f - -o json", manifest).ok();
    let mut live: Value = serde_json::from_str(&live).unwrap();
    serde_json::from_value(live["items"].take()).unwrap()
}

/// Reads the current state of the manifest's objects, and removes the fields that a user would not
/// write, such as `status`.
fn get_objects_without_server_fields(master: &Master, manifest: &str) -> Vec<Value> {
    let mut objects = get_current_objects(master, manifest);
    for object in &mut objects {
        object.as_object_mut().unwrap().remove("status");
        // Leave out a node's taints, because controllers may change them at any time.
        if object["kind"] == "Node" {
            object["spec"].as_object_mut().unwrap().remove("taints");
        }
        let metadata = object["metadata"].as_object_mut().unwrap();
        for field in ["resourceVersion", "managedFields", "uid", "creationTimestamp", "generation"]
        {
            metadata.remove(field);
        }
    }
    objects
}
