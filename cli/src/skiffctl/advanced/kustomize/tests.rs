//! Tests that build whole kustomization directories and check the resulting objects or errors.

use serde_json::json;

use super::*;

fn directory_with_files(files: &[(&str, &str)]) -> tempfile::TempDir {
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
    let root = directory_with_files(&[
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
    let objects = build_objects(&root.path().join("over")).unwrap();
    let [map, web] = objects.as_slice() else { panic!("{objects:?}") };
    assert_eq!(
        (&web["metadata"]["name"], &web["metadata"]["namespace"]),
        (&json!("p-web"), &json!("prod"))
    );
    assert_eq!((&web["spec"]["replicas"], &web["spec"]["minReadySeconds"]), (&json!(3), &json!(5)));
    assert_eq!(web["spec"]["selector"]["matchLabels"], json!({"app": "web", "env": "prod"}));
    let container = &web["spec"]["template"]["spec"]["containers"][0];
    assert_eq!(container["image"], "nginx:2");
    let name = text(&map["metadata"]["name"]);
    assert_eq!(name, "p-settings-4h2mbtbbt6", "the hash of the program kustomize");
    assert_eq!(container["envFrom"][0]["configMapRef"]["name"], *name);
    assert!(map["metadata"]["annotations"].is_null(), "marks are removed");
}

#[test]
fn an_integer_tag_keeps_its_spelling() {
    for tag in ["8", "010", "089", "2026_01", "123456789012345678901234"] {
        let text = format!("resources: [a]\nimages: [{{name: b}}, {{name: nginx, newTag: {tag}}}]");
        let objects = build_objects(
            directory_with_files(&[("kustomization.yaml", &text), ("a", WEB)]).path(),
        )
        .unwrap();
        let container = &objects[0]["spec"]["template"]["spec"]["containers"][0];
        assert_eq!(container["image"], format!("nginx:{tag}"));
    }
}

#[test]
fn mistakes_are_named() {
    let cases = [
        ("", "one mapping"),
        ("resources: a.yaml", "resources takes a list"),
        ("commonLabels: [a]", "commonLabels takes a mapping"),
        ("generatorOptions: {immutable: 'true'}", "true or false"),
        ("patches: [{path: a, patch: b}]", "either path or patch"),
        ("patches: [{target: {}, patch: 'op: add'}]", "put a dash"),
        ("components: [.]", "kind Component"),
        ("replacements: [{targets: []}]", "either source or sourceValue"),
        ("replacements: [{source: {name: a}}]", "0 objects fit"),
        ("replacements: [{sourceValue: a, targets: [{}]}]", "needs select"),
        ("replacements: [{targets: [{fieldPath: a}]}]", "replacements.targets.fieldPath"),
        ("replacements: [{path: ..}]", "not a file below"),
        ("vars: [{}]", "vars"),
        ("replicas:\n- name: a\n  count: '2'", "line 3: the field replicas.count takes a whole"),
        ("resources:\n\u{2013} a.yaml", "line 2, column 1: found a typographic dash"),
        ("kind: Kustomization\nresources:", "is empty"),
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
        let root = directory_with_files(&[("kustomization.yaml", text)]);
        let message = format!("{:#}", build_objects(root.path()).unwrap_err());
        assert!(message.contains(expected), "{message}");
    }
    assert!(build_objects(Path::new("/no/such")).is_err());
}

#[test]
fn builds_equal_those_of_kubectl() {
    for case in skiff_text::yaml::read_all(include_str!("cases.yaml")).unwrap() {
        let files = case["files"].as_object().unwrap();
        let files: Vec<_> = files.iter().map(|(name, file)| (&**name, text(file))).collect();
        match build_objects(directory_with_files(&files).path()) {
            Ok(objects) => assert_eq!(json!(objects), case["objects"], "{}", case["name"]),
            Err(error) => {
                let message = format!("{error:#}");
                assert!(
                    non_empty_string(&case["error"]).is_some_and(|part| message.contains(part)),
                    "{}: {message}",
                    case["name"]
                );
            }
        }
    }
}

#[test]
fn a_port_without_a_protocol_means_tcp_first() {
    let service = |ports: Value| json!({"spec": {"ports": ports}});
    let shape = skiff_api::shape::Struct::named("core.v1.Service");
    let udp = json!({"port": 53, "protocol": "UDP"});
    let patch = service(json!([{"port": 53, "$patch": "delete"}]));
    for (old, expected) in [(json!([udp, {"port": 53}]), json!([udp])), (json!([udp]), json!([]))] {
        assert_eq!(merge::strategic_merge(service(old), &patch, shape).unwrap(), service(expected));
    }
}
