//! Kustomize: builds objects from a `kustomization.yaml`, for `-k` and
//! `kustomize`.
//!
//! Supported are the fields that most directories use: resources (directories
//! too), components, generators, patches, images, replicas, names, namespace,
//! labels and annotations. Other fields are refused by name, so nothing is
//! silently left out. `references` keeps references to renamed objects intact.

mod fields;
mod patches;
mod places;
mod references;

use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use clap::Args;
use ring::digest;
use serde_json::{Map, Value, json};
use skiff_api::patch::apply_merge;
use skiff_api::untyped::{Place as _, items};

use super::connect::Session;
use super::create::{Sources, config_map, secret};
use super::manifest;

/// Names of the file, in the order of preference.
const FILES: [&str; 3] = ["kustomization.yaml", "kustomization.yml", "Kustomization"];
/// Limit for directories that refer to each other.
const DEPTH: usize = 50;
/// Mark of a generated object whose name ends with a hash; removed from the output.
const HASHED: &str = "skiffctl-hashed";

const EXAMPLES: &str = "\
Examples:
  skiffctl kustomize overlays/production
  skiffctl apply -k overlays/production";

/// `kustomize`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct KustomizeArgs {
    /// Directory with a kustomization.yaml
    #[arg(default_value = ".")]
    directory: PathBuf,
    /// File for the objects; standard output if missing
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
}

pub(super) async fn run(_: &Session, args: KustomizeArgs) -> anyhow::Result<()> {
    let documents = build(&args.directory)?;
    let documents = documents.iter().map(skiff_yaml::write).collect::<Result<Vec<_>, _>>()?;
    let text = documents.join("---\n");
    match &args.output {
        Some(path) => {
            std::fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
        }
        None => {
            print!("{text}");
            Ok(())
        }
    }
}

/// Builds the objects of a directory.
pub(super) fn build(directory: &Path) -> anyhow::Result<Vec<Value>> {
    let mut objects = accumulate(directory, Vec::new(), 0)?;
    references::finish_names(&mut objects)?;
    objects.sort_by_key(order);
    Ok(objects)
}

/// Kustomize's order: objects come after those that they need.
fn order(object: &Value) -> impl Ord + use<> {
    const FIRST: [&str; 22] = [
        "Namespace",
        "ResourceQuota",
        "StorageClass",
        "CustomResourceDefinition",
        "ServiceAccount",
        "PodSecurityPolicy",
        "Role",
        "ClusterRole",
        "RoleBinding",
        "ClusterRoleBinding",
        "ConfigMap",
        "Secret",
        "Endpoints",
        "Service",
        "LimitRange",
        "PriorityClass",
        "PersistentVolume",
        "PersistentVolumeClaim",
        "Deployment",
        "StatefulSet",
        "CronJob",
        "PodDisruptionBudget",
    ];
    let kind = text(&object["kind"]);
    let place = FIRST.iter().position(|known| *known == kind).unwrap_or(FIRST.len());
    let metadata = &object["metadata"];
    // Webhooks would refuse objects before their services run.
    let is_webhook = kind.ends_with("WebhookConfiguration");
    (is_webhook, place, kind, text(&metadata["namespace"]), text(&metadata["name"]))
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

/// Adds a directory's objects to `objects` and applies its changes to all of them.
fn accumulate(
    directory: &Path,
    mut objects: Vec<Value>,
    depth: usize,
) -> anyhow::Result<Vec<Value>> {
    if depth > DEPTH {
        bail!("{} refers to itself", directory.display());
    }
    let file = FILES.iter().map(|name| directory.join(name)).find(|path| path.is_file());
    let file = file.with_context(|| {
        format!(
            "unable to find one of {} in directory {:?}",
            FILES.join(", "),
            directory.display().to_string()
        )
    })?;
    let read = || format!("cannot read {}", file.display());
    let documents = manifest::read(&file)
        .and_then(|text| Ok(skiff_yaml::read_all(&text)?))
        .with_context(read)?;
    let kustomization = match documents.as_slice() {
        [one] if one.is_object() => one,
        [] => &json!({}),
        _ => bail!("{} is not one mapping", file.display()),
    };
    fields::check(kustomization).with_context(|| file.display().to_string())?;
    let built = apply_fields(directory, kustomization, &mut objects, depth);
    built.with_context(|| file.display().to_string())?;
    Ok(objects)
}

/// Path of a file that a kustomization names. As in `kubectl` it has to be inside the
/// directory, so that somebody else's kustomization cannot upload private files.
fn file_in(directory: &Path, name: &str) -> anyhow::Result<PathBuf> {
    let path =
        directory.join(name).canonicalize().with_context(|| format!("cannot read {name:?}"))?;
    if !path.starts_with(directory.canonicalize()?) || !path.is_file() {
        bail!("{name:?} is not a file below {}; copy it there", directory.display());
    }
    Ok(path)
}

fn apply_fields(
    directory: &Path,
    kustomization: &Value,
    objects: &mut Vec<Value>,
    depth: usize,
) -> anyhow::Result<()> {
    let mut own = Vec::new();
    for resource in items(&kustomization["resources"]).iter().chain(items(&kustomization["bases"]))
    {
        let name = text(resource);
        let path = directory.join(&name);
        if path.is_dir() {
            own.extend(accumulate(&path, Vec::new(), depth + 1)?);
        } else if path.is_file() {
            let parsed = manifest::read(&file_in(directory, &name)?)
                .and_then(|text| manifest::objects_of(skiff_yaml::read_all_as_kustomize(&text)?));
            own.extend(parsed.with_context(|| format!("resource {name}"))?);
        } else {
            bail!(
                "resource {name:?} does not exist; remote resources need the program `kustomize`"
            );
        }
    }
    // Kustomize lists the objects of generators last.
    objects.append(&mut own);
    for component in items(&kustomization["components"]) {
        let taken = std::mem::take(objects);
        *objects = accumulate(&directory.join(text(component)), taken, depth + 1)?;
    }
    let options = &kustomization["generatorOptions"];
    for (field, kind) in [("configMapGenerator", "ConfigMap"), ("secretGenerator", "Secret")] {
        for generator in items(&kustomization[field]) {
            generate(directory, generator, kind, options, objects)?;
        }
    }
    patches::run(directory, &kustomization["patchesStrategicMerge"], objects)?;
    patches::run(directory, &kustomization["patches"], objects)?;
    if let Some(namespace) = kustomization["namespace"].as_str().filter(|name| !name.is_empty()) {
        references::set_namespace(objects, namespace);
    }
    for object in objects.iter_mut() {
        rename(object, kustomization);
        label(object, kustomization)?;
    }
    patches::run(directory, &kustomization["patchesJson6902"], objects)?;
    for object in objects.iter_mut() {
        places::for_each_container(object, &mut |container| {
            set_image(container, items(&kustomization["images"]));
        });
    }
    for wanted in items(&kustomization["replicas"]) {
        let mut found = false;
        for object in objects
            .iter_mut()
            .filter(|object| references::all_names(object).contains(&text(&wanted["name"])))
        {
            if ["Deployment", "StatefulSet", "ReplicaSet", "ReplicationController"]
                .contains(&text(&object["kind"]).as_str())
            {
                object.put(&["spec", "replicas"], wanted["count"].clone());
                found = true;
            }
        }
        if !found {
            bail!("replicas: no workload is named {:?}", text(&wanted["name"]));
        }
    }
    Ok(())
}

/// Creates or merges the object of a generator.
fn generate(
    directory: &Path,
    generator: &Value,
    kind: &str,
    common: &Value,
    objects: &mut Vec<Value>,
) -> anyhow::Result<()> {
    let texts = |value: &Value| items(value).iter().map(text).collect::<Vec<_>>();
    let name = text(&generator["name"]);
    let mut env = texts(&generator["envs"]);
    env.extend(generator["env"].as_str().map(str::to_owned));
    let sources = Sources {
        from_file: texts(&generator["files"]),
        from_literal: texts(&generator["literals"]).into_iter().map(unquote).collect(),
        from_env_file: env,
    };
    for source in sources.from_file.iter().chain(&sources.from_env_file) {
        file_in(directory, source.split_once('=').map_or(source, |(_key, file)| file))?;
    }
    let values = sources.read(directory).with_context(|| format!("generator {name}"))?;
    let mut object = match kind {
        "Secret" => secret(generator["type"].as_str().unwrap_or("Opaque"), values),
        _ => config_map(values),
    };
    object.put(&["metadata", "name"], name.clone());
    if let Some(namespace) = generator["namespace"].as_str() {
        object.put(&["metadata", "namespace"], namespace);
    }
    let options = &generator["options"];
    for field in ["labels", "annotations"] {
        for source in [&common[field], &options[field]] {
            for (key, value) in source.as_object().into_iter().flatten() {
                object.put(&["metadata", field, key], value.clone());
            }
        }
    }
    if options["immutable"] == true || common["immutable"] == true {
        object.put(&["immutable"], true);
    }
    let hashes =
        !(options["disableNameSuffixHash"] == true || common["disableNameSuffixHash"] == true);
    if hashes {
        object.put(&["metadata", "annotations", HASHED], "true");
    }
    let existing = references::find(objects, &object);
    match (generator["behavior"].as_str().unwrap_or("create"), existing) {
        ("create", None) => objects.push(object),
        ("create", Some(_)) => {
            bail!("generator {name}: the {kind} exists; set behavior to merge or replace")
        }
        (_, None) => bail!("generator {name}: there is no {kind} to merge with or replace"),
        (behavior @ ("merge" | "replace"), Some(place)) => {
            let old = &mut objects[place];
            let mut metadata = old.place(&["metadata"]).take();
            for field in ["labels", "annotations"] {
                let added = object["metadata"][field].as_object().into_iter().flatten();
                for (key, value) in added.filter(|(key, _)| *key != HASHED) {
                    metadata.put(&[field, key], value.clone());
                }
            }
            if let (false, Some(Value::Object(marks))) = (hashes, metadata.get_mut("annotations")) {
                marks.remove(HASHED);
            }
            if behavior == "merge" {
                apply_merge(old, &object);
            } else {
                *old = object;
            }
            old.put(&["metadata"], metadata);
        }
        (other, _) => bail!("generator {name}: behavior {other:?} is not create, merge or replace"),
    }
    Ok(())
}

/// Removes the quotes around the value of a literal `KEY="VALUE"`.
fn unquote(literal: String) -> String {
    let unquoted = ['"', '\''].into_iter().find_map(|quote| {
        let (key, value) = literal.split_once('=')?;
        Some(format!("{key}={}", value.strip_prefix(quote)?.strip_suffix(quote)?))
    });
    unquoted.unwrap_or(literal)
}

/// Sets prefix and suffix.
fn rename(object: &mut Value, kustomization: &Value) {
    let kind = text(&object["kind"]);
    // These names have a meaning of their own.
    if ["Namespace", "CustomResourceDefinition", "APIService"].contains(&kind.as_str()) {
        return;
    }
    let (prefix, suffix) = (text(&kustomization["namePrefix"]), text(&kustomization["nameSuffix"]));
    if !prefix.is_empty() || !suffix.is_empty() {
        references::remember_name(object);
        object.put(
            &["metadata", "name"],
            format!("{prefix}{}{suffix}", text(&object["metadata"]["name"])),
        );
    }
}

/// Sets labels and annotations, also in selectors and pod templates.
fn label(object: &mut Value, kustomization: &Value) -> anyhow::Result<()> {
    let set = |target: &mut Value, pairs: &Value| {
        for (key, value) in pairs.as_object().into_iter().flatten() {
            target.put(&[key], value.clone());
        }
    };
    let mut all = vec![(kustomization["commonLabels"].clone(), true, true)];
    for entry in items(&kustomization["labels"]) {
        let selects = entry["includeSelectors"] == true;
        all.push((entry["pairs"].clone(), selects, selects || entry["includeTemplates"] == true));
    }
    for (pairs, selects, templates) in all {
        if !pairs.is_object() {
            continue;
        }
        set(object.place(&["metadata", "labels"]), &pairs);
        places::for_each_template(object, &mut |template| {
            if templates {
                set(template.place(&["metadata", "labels"]), &pairs);
            }
        });
        if selects {
            places::for_each_selector(object, &mut |selector| set(selector, &pairs));
            if object["kind"] == "StatefulSet" {
                places::visit(object, "spec/volumeClaimTemplates", &mut |template| {
                    set(template.place(&["metadata", "labels"]), &pairs);
                });
            }
        }
    }
    let annotations = &kustomization["commonAnnotations"];
    if annotations.is_object() {
        set(object.place(&["metadata", "annotations"]), annotations);
        places::for_each_template(object, &mut |template| {
            set(template.place(&["metadata", "annotations"]), annotations);
        });
    }
    Ok(())
}

/// Changes name, tag or digest of a container's image.
fn set_image(container: &mut Value, images: &[Value]) {
    let image = text(&container["image"]);
    let (rest, digest) = match image.split_once('@') {
        Some((rest, digest)) => (rest, Some(digest)),
        None => (image.as_str(), None),
    };
    // A colon before a slash belongs to the registry's port.
    let (name, tag) = match rest.rsplit_once(':') {
        Some((name, tag)) if !tag.contains('/') => (name, Some(tag)),
        _ => (rest, None),
    };
    let Some(change) = images.iter().find(|change| text(&change["name"]) == name) else { return };
    let name = change["newName"].as_str().unwrap_or(name);
    let value = |field: &str| change[field].as_str();
    container.put(
        &["image"],
        match (value("digest"), value("newTag"), digest, tag) {
            (Some(digest), ..) => format!("{name}@{digest}"),
            (_, Some(tag), ..) => format!("{name}:{tag}"),
            (_, _, Some(digest), _) => format!("{name}@{digest}"),
            (_, _, _, Some(tag)) => format!("{name}:{tag}"),
            _ => name.to_owned(),
        },
    );
}

/// Ends the name of a ConfigMap or Secret with a hash of its content, as Kustomize
/// and `create --append-hash` do.
///
/// `create` hashes the name as well, Kustomize does not.
pub(super) fn append_hash(object: &mut Value, with_name: bool) -> anyhow::Result<()> {
    let or_empty = |value: &Value| if value.is_null() { json!("") } else { value.clone() };
    let mut content = Map::new();
    content.insert("kind".into(), object["kind"].clone());
    let name = if with_name { object["metadata"]["name"].clone() } else { "".into() };
    content.insert("name".into(), name);
    content.insert("data".into(), or_empty(&object["data"]));
    if object["kind"] == "Secret" {
        content.insert("type".into(), or_empty(&object["type"]));
        if object["stringData"].is_object() {
            content.insert("stringData".into(), object["stringData"].clone());
        }
    } else if object["binaryData"].is_object() {
        content.insert("binaryData".into(), object["binaryData"].clone());
    }
    let text = super::apply::go_json(&content.into())?;
    let sum = digest::digest(&digest::SHA256, text.as_bytes());
    let hex: String = sum.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
    // Letters that cannot form bad words.
    let letter = |c: char| match c {
        '0' => 'g',
        '1' => 'h',
        '3' => 'k',
        'a' => 'm',
        'e' => 't',
        other => other,
    };
    let hash: String = hex.chars().take(10).map(letter).collect();
    let name = self::text(&object["metadata"]["name"]);
    object.put(&["metadata", "name"], format!("{name}-{hash}"));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn directory(files: &[(&str, &str)]) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = root.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        root
    }

    const WEB: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      containers:
      - name: a
        image: nginx:1
        envFrom: [{configMapRef: {name: settings}}]
";

    #[test]
    fn overlays_change_their_bases() {
        let root = directory(&[
            (
                "base/kustomization.yaml",
                "resources: [web.yaml]\nconfigMapGenerator:\n- {name: settings, literals: [a=b]}\n",
            ),
            ("base/web.yaml", WEB),
            (
                "over/kustomization.yaml",
                "resources: [../base]\nnamespace: prod\nnamePrefix: p-\nimages: [{name: nginx, newTag: '2'}]\nreplicas: [{name: web, count: 3}]\nlabels: [{pairs: {env: prod}, includeSelectors: true}]\npatches:\n- patch: |\n    - {op: add, path: /spec/minReadySeconds, value: 5}\n  target: {kind: Deployment}\n",
            ),
        ]);
        let objects = build(&root.path().join("over")).unwrap();
        let [map, web] = objects.as_slice() else { panic!("{objects:?}") };
        assert_eq!(
            (&web["metadata"]["name"], &web["metadata"]["namespace"]),
            (&json!("p-web"), &json!("prod"))
        );
        assert_eq!(
            (&web["spec"]["replicas"], &web["spec"]["minReadySeconds"]),
            (&json!(3), &json!(5))
        );
        assert_eq!(web["spec"]["selector"]["matchLabels"], json!({"app": "web", "env": "prod"}));
        let container = &web["spec"]["template"]["spec"]["containers"][0];
        assert_eq!(container["image"], "nginx:2");
        let name = text(&map["metadata"]["name"]);
        assert_eq!(name, "p-settings-4h2mbtbbt6", "the hash of the program kustomize");
        assert_eq!(container["envFrom"][0]["configMapRef"]["name"], *name);
        assert!(map["metadata"]["annotations"].is_null(), "marks are removed");
    }

    #[test]
    fn mistakes_are_named() {
        let cases = [
            ("vars: []\n", "vars"),
            ("configurations: [a]", "configurations"),
            ("patches: [{target: {names: a}}]", "patches.target.names"),
            ("patches: [{target: {name: 1}, patch: '[]'}]", "name"),
            ("images: [{name: a, newTag: 8.0}]", "images.newTag takes text"),
            ("namespace: no", "namespace takes text, but is read as false"),
            ("commonLabels: {count: 1.10}", "commonLabels.count takes text"),
            ("labels: [{fields: [{path: a}]}]", "labels.fields"),
            ("secretGenerator: [{name: a, files: [..]}]", "not a file below"),
            ("resources: [none.yaml]\n", "none.yaml"),
            ("resources: ['.']\n", "refers to itself"),
            ("replicas: [{name: x, count: 1}]\n", "\"x\""),
        ];
        for (text, expected) in cases {
            let root = directory(&[("kustomization.yaml", text)]);
            let told = format!("{:#}", build(root.path()).unwrap_err());
            assert!(told.contains(expected), "{told}");
        }
        assert!(build(Path::new("/no/such")).is_err());
    }
}
