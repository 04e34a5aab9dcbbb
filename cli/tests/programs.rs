//! Runs the binaries `skiff` and `skiffctl`. Because of this test, Cargo builds both binaries
//! together with the libraries of all other tests. `make demo` and `make test` get the binaries in
//! this way.

mod releases;

use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::process::{Command, Output};

use serde_json::{Value, json};

#[test]
fn each_program_names_itself_and_refuses_an_unknown_flag() {
    for (name, program) in
        [("skiff", env!("CARGO_BIN_EXE_skiff")), ("skiffctl", env!("CARGO_BIN_EXE_skiffctl"))]
    {
        let run = |flag| Command::new(program).env_clear().arg(flag).output().unwrap();
        let help = run("--help");
        let usage = format!("Usage: {name} ");
        assert!(help.status.success(), "{help:?}");
        assert!(String::from_utf8_lossy(&help.stdout).contains(&usage), "{help:?}");
        assert_eq!(run("--no-such-flag").status.code(), Some(2), "{name}");
    }
}

#[test]
fn the_startup_probe_of_a_gateway_succeeds_only_after_its_signal() {
    let pod = format!("probed-{}", std::process::id());
    let probe = || {
        let mut command = Command::new(env!("CARGO_BIN_EXE_skiff"));
        command.env_clear().env("SKIFF_POD_NAME", &pod);
        command.args(&skiff_api::gateway::STARTUP_PROBE[1..]).output().unwrap()
    };
    let too_early = probe();
    assert_eq!(too_early.status.code(), Some(1), "{too_early:?}");

    let address = SocketAddr::from_abstract_name(format!("skiff-gateway/started/{pod}")).unwrap();
    let _signal = UnixListener::bind_addr(&address).unwrap();
    let started = probe();
    assert!(started.status.success() && started.stdout.is_empty(), "{started:?}");
}

/// Runs `skiffctl` with a kubeconfig whose only context and user have the name `name`.
fn skiffctl_as(name: &str, user: &Value, arguments: &[&str]) -> Output {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let kubeconfig = json!({
        "apiVersion": "v1", "kind": "Config", "current-context": name,
        "clusters": [{"name": "c", "cluster": {"server": "https://127.0.0.1:1"}}],
        "contexts": [{"name": name, "context": {"cluster": "c", "user": name}}],
        "users": [{"name": name, "user": user}],
    });
    let file = dir.path().join("kubeconfig");
    std::fs::write(&file, kubeconfig.to_string()).expect("a writable directory");
    let mut command = Command::new(env!("CARGO_BIN_EXE_skiffctl"));
    command.env_clear().env("KUBECONFIG", file).args(arguments).output().expect("skiffctl starts")
}

#[test]
fn escape_sequences_are_printed_as_text_except_in_output_for_programs() {
    let name = "a\x1b]0;title\x07";
    let stdout = |arguments: &[&str]| skiffctl_as(name, &json!({}), arguments).stdout;
    assert_eq!(stdout(&["config", "current-context"]), b"a^[]0;title^G\n");
    assert_eq!(stdout(&["config", "view", "-o", "jsonpath={.current-context}"]), name.as_bytes());

    let reversed = "a\u{202e}b";
    let text = skiffctl_as(reversed, &json!({}), &["config", "current-context"]).stdout;
    assert_eq!(text, b"a\\u202eb\n");
    let yaml = skiffctl_as(reversed, &json!({}), &["config", "view"]).stdout;
    assert!(String::from_utf8(yaml).unwrap().contains(reversed));

    let mut skiff = Command::new(env!("CARGO_BIN_EXE_skiff"));
    let failed = skiff.env_clear().args(["user", "list", "--data-dir", name]).output().unwrap();
    let error = String::from_utf8(failed.stderr).unwrap();
    assert!(error.contains("a^[]0;title^G") && !error.contains('\x1b'), "{error:?}");
}

#[test]
fn a_damaged_token_of_a_credential_plug_in_is_an_error() {
    let version = "client.authentication.k8s.io/v1";
    let answer =
        json!({"apiVersion": version, "kind": "ExecCredential", "status": {"token": "a\nb"}});
    let arguments = ["-c", "printf %s \"$0\"", &answer.to_string()];
    let user = json!({"exec": {"apiVersion": version, "command": "/bin/sh", "args": arguments}});
    let failed = skiffctl_as("a", &user, &["get", "pods"]);
    let error = String::from_utf8(failed.stderr).unwrap();
    assert_eq!(failed.status.code(), Some(1), "{error}");
    assert!(error.contains("the token is damaged") && !error.contains("panicked"), "{error}");
}
