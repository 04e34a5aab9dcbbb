//! Every generic verb of `kubectl` on one object of every stored kind, with the
//! machine's client and with the oldest supported one.
//!
//! Each verb gets all objects in one file, so that one process serves all kinds and
//! prints one line for each. The objects are the samples of the API server's own
//! tests.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::Deserialize as _;
use serde_json::{Value, json};
use skiff_tests::{Kubectl, Master, Shared, eventually, repository, run, step};

const LIMIT: Duration = Duration::from_secs(30);

/// An object and a valid patch for it.
struct Sample {
    object: Value,
    change: Value,
}

fn samples() -> Vec<Sample> {
    let path = repository().join("apiserver/tests/catalogue/samples.yaml");
    let text = std::fs::read_to_string(path).unwrap();
    let reader = serde_yaml::Deserializer::from_str(&text);
    let mut text = serde_yaml::Value::deserialize(reader).unwrap();
    text.apply_merge().unwrap();
    let list: Vec<Value> = serde_yaml::from_value(text).unwrap();
    list.into_iter()
        .map(|mut sample| Sample {
            object: sample["object"].take(),
            change: sample["change"].take(),
        })
        .collect()
}

fn list(objects: &[Value]) -> String {
    json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string()
}

/// `kind.group/name`, as kubectl names an object of a versioned file.
fn title(object: &Value) -> String {
    let kind = object["kind"].as_str().unwrap().to_lowercase();
    let name = object["metadata"]["name"].as_str().unwrap();
    match object["apiVersion"].as_str().unwrap().split_once('/') {
        Some((group, _)) => format!("{kind}.{group}/{name}"),
        None => format!("{kind}/{name}"),
    }
}

/// The samples of all kinds on a master, with one client.
struct Verbs {
    master: Master,
    samples: Vec<Sample>,
    objects: Vec<Value>,
    /// The objects as a file.
    file: String,
    titles: BTreeSet<String>,
}

/// One master for each client.
static MASTERS: Shared<Vec<Verbs>> =
    Shared::new(|| Kubectl::all().into_iter().map(Verbs::new).collect());

/// Runs a test with each client, on new objects of every kind.
fn each_client(test: impl Fn(&Verbs)) {
    for verbs in MASTERS.get().iter() {
        step(&format!("kubectl 1.{}", verbs.master.client().minor()));
        verbs.remove();
        verbs.master.kubectl_with("create -f -", &verbs.file).ok();
        test(verbs);
    }
}

#[test]
fn create_refuses_what_exists() {
    each_client(Verbs::create);
}

#[test]
fn get_in_every_format_and_describe() {
    each_client(Verbs::read);
}

#[test]
fn label_annotate_and_replace() {
    each_client(Verbs::change);
}

#[test]
fn patches_of_all_types() {
    each_client(Verbs::patch);
}

#[test]
fn apply_on_the_client_and_on_the_server() {
    each_client(Verbs::apply);
}

#[test]
fn delete_removes_every_object() {
    each_client(Verbs::delete);
}

impl Verbs {
    fn new(client: Kubectl) -> Self {
        let samples = samples();
        let objects: Vec<Value> = samples.iter().map(|sample| sample.object.clone()).collect();
        let titles: BTreeSet<String> = objects.iter().map(title).collect();
        assert_eq!(titles.len(), objects.len());
        let file = list(&objects);
        Self { master: Master::up_for(client), samples, objects, file, titles }
    }

    /// Removes the objects of the test before. kubectl's own wait is limited to five
    /// requests a second.
    fn remove(&self) {
        let kubectl = |line| self.master.kubectl_with(line, &self.file).ok();
        kubectl("delete -f - --ignore-not-found --wait=false");
        eventually("the objects are gone", LIMIT, || {
            let left = kubectl("get -f - --ignore-not-found -o name");
            if left.is_empty() { Ok(()) } else { Err(left) }
        });
    }

    /// Runs a verb and expects this text after the name of each object.
    fn all(&self, line: &str, file: &str, expected: &str) {
        step(line);
        let said = self.master.kubectl_with(line, file).ok();
        let told: BTreeSet<String> = (said.lines())
            .map(|said| match said.strip_suffix(expected) {
                Some(title) => title.trim_end().to_owned(),
                None => panic!("{line}: {said}, not {expected:?}"),
            })
            .collect();
        assert_eq!(told, self.titles, "{line}");
    }

    fn create(&self) {
        self.remove();
        self.all("create --dry-run=server -f -", &self.file, "created (server dry run)");
        self.all("create -f -", &self.file, "created");
        let refused = self.master.kubectl_with("create -f -", &self.file).refused();
        assert_eq!(refused.matches("already exists").count(), self.objects.len(), "{refused}");
    }

    fn read(&self) {
        let Self { master, objects, file, .. } = self;
        step("get, in every format");
        for format in ["", " -o wide", " -o name", " -o custom-columns=N:.metadata.name"] {
            let said = master.kubectl_with(&format!("get -f -{format}"), file).ok();
            assert!(said.lines().count() >= objects.len(), "{format}: {said}");
        }
        let names = |objects: &[Value]| objects.iter().map(title).collect::<Vec<_>>();
        assert_eq!(names(&fresh(master, file)), names(objects));
        let yaml = master.kubectl_with("get -f - -o yaml", file).ok();
        let yaml: Value = serde_yaml::from_str(&yaml).unwrap();
        assert_eq!(names(yaml["items"].as_array().unwrap()), names(objects));

        step("describe");
        let described = master.kubectl_with("describe -f -", file).ok();
        let named = described.lines().filter(|line| line.starts_with("Name:")).count();
        assert_eq!(named, objects.len());
    }

    fn change(&self) {
        let Self { master, objects, file, .. } = self;
        self.all("label -f - tested=yes", file, "labeled");
        self.all("annotate -f - tested=yes", file, "annotated");
        eventually("replace", LIMIT, || {
            // Writes of controllers can cause conflicts.
            let said =
                master.kubectl_with("replace -f -", &list(&wanted(master, file))).result()?;
            assert_eq!(said.matches(" replaced").count(), objects.len(), "{said}");
            Ok(())
        });
        step("remove a label");
        let said = master.kubectl_with("label -f - tested-", file).ok();
        assert_eq!(said.lines().count(), objects.len(), "{said}");
        let left = fresh(master, file);
        assert!(left.iter().all(|object| object["metadata"]["labels"].get("tested").is_none()));
        assert!(left.iter().all(|object| object["metadata"]["annotations"]["tested"] == "yes"));
    }

    fn patch(&self) {
        step("patch, of all three types");
        for sample in &self.samples {
            let object = sample.object.to_string();
            let merge = sample.change.to_string();
            let label = json!({"metadata": {"labels": {"by": "strategic"}}}).to_string();
            // Controllers maintain some labels and annotations.
            let add =
                json!({"op": "add", "path": "/metadata/annotations", "value": {"by": "json"}});
            let add = json!([add]).to_string();
            for (kind, patch) in [("merge", merge), ("strategic", label), ("json", add)] {
                let words = ["patch", "-f", "-", "--type", kind, "-p", &patch];
                let said = run(self.master.kubectl_command(&words), Some(&object)).ok();
                assert!(said.starts_with(&title(&sample.object)), "{kind}: {said}");
                assert!(said.ends_with("patched"), "{kind}: {said}");
            }
        }
    }

    fn apply(&self) {
        let master = &self.master;
        let wanted = list(&wanted(master, &self.file));
        self.all("apply -f -", &wanted, "configured");
        // A budget's selector is replaced as a whole: old clients always send it.
        let again = master.kubectl_with("apply -f -", &wanted).ok();
        let changed: Vec<&str> =
            again.lines().filter(|said| !said.ends_with(" unchanged")).collect();
        let budget = ["poddisruptionbudget.policy/sample configured"];
        assert!(changed.is_empty() || changed == budget, "{changed:?}");
        assert_eq!(again.lines().count(), self.objects.len());
        let diff = master.kubectl_with("diff -f -", &wanted);
        assert_eq!((diff.code, diff.stdout.as_str()), (0, ""), "nothing differs");
        self.all("apply --server-side --force-conflicts -f -", &wanted, "serverside-applied");
    }

    fn delete(&self) {
        step("delete");
        let said = self.master.kubectl_with("delete -f - --timeout=30s", &self.file).ok();
        assert_eq!(said.matches(" deleted").count(), self.objects.len(), "{said}");
        let gone = self.master.kubectl_with("get -f - --ignore-not-found -o name", &self.file).ok();
        assert_eq!(gone, "");
    }
}

/// The current objects.
fn fresh(master: &Master, file: &str) -> Vec<Value> {
    let live = master.kubectl_with("get -f - -o json", file).ok();
    let mut live: Value = serde_json::from_str(&live).unwrap();
    serde_json::from_value(live["items"].take()).unwrap()
}

/// The current objects as a user would write them.
fn wanted(master: &Master, file: &str) -> Vec<Value> {
    let mut objects = fresh(master, file);
    for object in &mut objects {
        object.as_object_mut().unwrap().remove("status");
        // Controllers change the taints of a node at any time.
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
