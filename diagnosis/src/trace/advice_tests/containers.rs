//! Tests the advice for containers that fail because of a wrong path, variable, program or image.

use super::*;
use crate::facts::{ImageFacts, PodFacts};
use crate::trace::{Clock, State};

const CRASHED: &str = "terminated: {exitCode: 1}";

/// Returns a cluster with the pod `p`, whose container `c` has these further fields in its spec and
/// in its status.
fn cluster_with_container(spec_fields: &str, status_fields: &str) -> Cluster {
    let manifests = format!(
        "
- {{kind: ConfigMap, name: settings, data: {{app.yaml: a}}}}
- {{kind: ConfigMap, name: kube-root-ca.crt, data: {{ca.crt: a}}}}
- {{kind: ConfigMap, name: login, data: {{DB_USER: a}}}}
- kind: Node
  name: a
  status: {{conditions: [{{type: Ready, status: 'True'}}], images: [{{names: ['docker.io/library/nginx:1', 'mongo:1']}}]}}
- kind: Pod
  name: p
  spec:
    nodeName: a
    restartPolicy: Always
    securityContext: {{runAsUser: 1000}}
    containers: [{{name: c, {spec_fields}}}]
    volumes:
      - {{name: settings, configMap: {{name: settings, defaultMode: 256}}}}
      - {{name: scripts, configMap: {{name: scripts, defaultMode: 420}}}}
      - {{name: kube-api-access-x, configMap: {{name: kube-root-ca.crt}}}}
      - {{name: data, persistentVolumeClaim: {{claimName: data, readOnly: true}}}}
  status: {{containerStatuses: [{{name: c, {status_fields}}}]}}"
    );
    cluster_of(&manifests, &[])
}

/// Each case has the fields of a container, its log, and a part of the expected advice.
const CRASHES: &[(&str, &str, &str)] = &[
    (CONFIG_MOUNT, "/config/app.yml: No such file", "from app.yml to app.yaml"),
    (CONFIG_MOUNT, "/etc/shop/app.yaml: No such file", "to /etc/shop/app.yaml, and add subPath"),
    (CONFIG_MOUNT, "/etc/app.yaml: No such file", "to /etc/app.yaml, and add subPath: app.yaml"),
    (CONFIG_MOUNT, "/config/app.yaml: Permission denied", "defaultMode 0400"),
    (DATA_MOUNT, "/var/dta/x: No such file", "from /var/data to /var/dta"),
    (DATA_MOUNT, "/var/data/x: Permission denied", "fsGroup to 1000"),
    (DATA_MOUNT, "/var/data/x: Read-only file system", "persistentVolumeClaim.readOnly from true"),
    ("env: [{name: DBHOST}]", "KeyError: 'DB_HOST'", "from DBHOST to DB_HOST"),
    ("env: [{name: API_TOKN}]", "API_TOKEN is empty", "from API_TOKN to API_TOKEN"),
    ("env: []", "FATAL: DB_USER is not set", "configmap/login has a key of this name"),
    ("env: [{name: DELAY}], command: [sleep, $(DELAI)]", "", "from DELAI to DELAY"),
    ("env: [{name: DELAI}], command: [sh, -c, sleep $DELAY]", "", "from DELAI to DELAY"),
    ("env: []", "sh: slep: not found", "from slep to sleep"),
    ("env: [{name: DB_USR}]", "DB_USER is not set", "configmap/login has a key of this name"),
    ("env: [{name: DB_HOST}]", "KeyError: 'DB_PORT'", "Set DB_PORT"),
    (SCRIPT_MOUNT, "sh: /app/start.sh: Permission denied", "volume scripts from 0644 to 0755"),
    ("env: []", "sh: /app/start.sh: Permission denied", "(chmod +x), and give user 1000 access"),
    ("env: []", "/start.sh: line 3: /var/x: Permission denied", "Mount an emptyDir"),
    ("ports: [{containerPort: 80}]", "httpd: bind: Permission denied", "from 80 to"),
];
const CONFIG_MOUNT: &str = "volumeMounts: [{name: settings, mountPath: /config}]";
const SCRIPT_MOUNT: &str = "volumeMounts: [{name: scripts, mountPath: /app}]";
const DATA_MOUNT: &str = "volumeMounts: [{name: data, mountPath: /var/data}]";

#[test]
fn the_error_in_a_log_is_compared_with_the_spec() {
    for (spec_fields, log, expected) in CRASHES {
        let cluster = cluster_with_container(spec_fields, &format!("state: {{{CRASHED}}}"));
        assert_advice(&last_step(&cluster, Kind::Pod, "p", &answers_with_log(log)), expected);
    }
}

#[test]
fn a_loose_similarity_does_not_become_an_instruction() {
    let mount = |fields: &str| {
        format!("securityContext: {{readOnlyRootFilesystem: true}}, volumeMounts: [{{{fields}}}]")
    };
    let moved = "the mountPath from";
    // Each case has the fields of a container, its log, and a text that the advice must not have.
    let cases = [
        (
            mount("name: settings, mountPath: /etc/nginx/nginx.conf, subPath: app.yaml"),
            "mkdir() \"/var/cache/nginx/client_temp\" failed (30: Read-only file system)",
            moved,
        ),
        (
            mount("name: data, mountPath: /var/lib/postgresql/data"),
            "/app/data/seed.json: No such file",
            moved,
        ),
        (mount("name: data, mountPath: /cache, subPath: a"), "/cach/x: No such file", moved),
        (mount("name: settings, mountPath: /cache"), "/cach/x: Read-only file system", moved),
        (
            mount("name: kube-api-access-x, mountPath: /var/run/secrets"),
            "/etc/certs/ca.crt: No such file",
            moved,
        ),
        ("env: [{name: DB_HOST}]".into(), "KeyError: 'DB_PORT'", "name"),
        ("env: [{name: JAVA_HOME}], command: [sh, -c, cd $HOME]".into(), "", "JAVA_HOME"),
        ("env: [{name: CONFIG_PATH}], command: [sh, -c, ls $PATH]".into(), "", "CONFIG_PATH"),
        ("env: [{name: USERS}], command: [sh, -c, id $USER]".into(), "", "USERS"),
        ("env: []".into(), "sh: ssh: not found", "Did you mean"),
        ("env: []".into(), "sh: npx: not found", "Did you mean"),
    ];
    for (spec_fields, log, unwanted) in cases {
        let cluster = cluster_with_container(&spec_fields, &format!("state: {{{CRASHED}}}"));
        assert_no_advice(&last_step(&cluster, Kind::Pod, "p", &answers_with_log(log)), unwanted);
    }
}

#[test]
fn a_starting_container_may_look_for_an_optional_file() {
    let lists = [("containers", "containerStatuses"), ("initContainers", "initContainerStatuses")];
    for (specs, statuses) in lists {
        let manifests = format!(
            "
- {{kind: ConfigMap, name: settings, data: {{app.yaml: a}}}}
- kind: Pod
  name: p
  spec:
    nodeName: a
    {specs}: [{{name: c, {CONFIG_MOUNT}}}]
    volumes: [{{name: settings, configMap: {{name: settings}}}}]
  status: {{{statuses}: [{{name: c, state: {{running: {{startedAt: '1970-01-01T00:00:00Z'}}}}}}]}}"
        );
        let cluster = cluster_of(&manifests, &[]);
        for (uptime, is_reported) in [(1, false), (30, true)] {
            let clock = Clock::at_second(uptime);
            let answers = Answers { clock, ..answers_with_log("/etc/app.yaml: No such file") };
            let step = last_step(&cluster, Kind::Pod, "p", &answers);
            assert_eq!(step.state >= State::Warning, is_reported, "{specs}: {step:?}");
        }
    }
}

/// After a crash, a container is first shown as terminated, and later as waiting for its restart.
#[test]
fn the_diagnosis_is_the_same_before_and_during_the_back_off() {
    let exits = [
        CRASHED,
        "terminated: {exitCode: 0}",
        "terminated: {exitCode: 137, reason: OOMKilled}",
        "terminated: {exitCode: 128, reason: StartError, message: 'exec: \"slep\": not found'}",
    ];
    for exit in exits {
        for (spec_fields, log, _) in CRASHES {
            let diagnose = |status_fields: String, reads_previous_log: bool| {
                let cluster = cluster_with_container(spec_fields, &status_fields);
                let scope = Scope::of(&cluster, &Key::new(Kind::Pod, NAMESPACE, "p"), 1).unwrap();
                assert_eq!(scope.questions().logs, [("p".into(), "c".into(), reads_previous_log)]);
                let diagnosis = scope.diagnosis(&answers_with_log(log));
                let excerpts =
                    Vec::from_iter(diagnosis.logs.into_values().map(|excerpt| excerpt.lines));
                (format!("{:?}", diagnosis.trace).replace(" --previous", ""), excerpts)
            };
            // The last state of a terminated container describes an even earlier run.
            let terminated =
                format!("state: {{{exit}}}, lastState: {{terminated: {{exitCode: 9}}}}");
            let waiting =
                format!("state: {{waiting: {{reason: CrashLoopBackOff}}}}, lastState: {{{exit}}}");
            assert_eq!(diagnose(terminated, false), diagnose(waiting, true), "{exit}: {log}");
        }
    }
}

#[test]
fn an_image_is_compared_with_the_images_of_the_node() {
    let cases = [
        ("ngnix:1", "ErrImagePull", "from ngnix:1 to nginx:1"),
        ("https://Nginx:V1", "InvalidImageName", "from https://Nginx:V1 to nginx:V1"),
        (
            "mongo-express:1",
            "ErrImagePull, message: dial tcp",
            "Check the image's name and tag, and",
        ),
        ("mogno:1", "ErrImagePull, message: dial tcp", "can reach the registry"),
        ("redis:1", "ErrImagePull", "Check the image's name and tag"),
    ];
    for (image, reason, expected) in cases {
        let status_fields = format!("state: {{waiting: {{reason: {reason}}}}}");
        let cluster = cluster_with_container(&format!("image: '{image}'"), &status_fields);
        assert_advice(&last_step(&cluster, Kind::Pod, "p", &Answers::default()), expected);
    }
}

#[test]
fn a_definite_error_of_a_pull_comes_before_the_other_tags_of_the_image() {
    let image = ImageFacts { other_tags: vec!["postgres:16".into()], ..ImageFacts::default() };
    let pod_facts = PodFacts { images: [("c".into(), image)].into(), ..PodFacts::default() };
    let mut answers = Answers::default();
    answers.facts.0.insert("a".into(), Ok([("p".into(), pod_facts)].into()));

    let cases = [
        ("toomanyrequests: slow down", "Wait for the registry's rate limit"),
        ("error from registry: retry-after: 880us", "Wait for the registry's rate limit"),
        ("HEAD request: 429 Too Many Requests", "Wait for the registry's rate limit"),
        ("error from registry: Rate exceeded", "Wait for the registry's rate limit"),
        ("no space left on device", "Free disk space on node a"),
        ("dial tcp: i/o timeout", "cannot reach the registry"),
        ("x509: certificate signed by unknown authority", "CA certificate"),
        ("manifest for x509-exporter:9 not found", "Check the tag"),
        ("manifest unknown", "Check the tag: the node has this image as postgres:16"),
    ];
    for (error, expected) in cases {
        let status = format!("state: {{waiting: {{reason: ErrImagePull, message: '{error}'}}}}");
        let cluster = cluster_with_container("image: 'postgres:17'", &status);
        assert_advice(&last_step(&cluster, Kind::Pod, "p", &answers), expected);
    }
}
