//! Runs the real `helm` command against a lab.

use std::process::Command;

use crate::{Lab, Output, repository, run, scaled_words};

/// Runs `helm` with the space-separated arguments in `line`, and waits until the release's objects
/// are ready. Paths are relative to the repository. The first call downloads Helm.
pub fn helm(lab: &Lab, namespace: &str, line: &str) -> Output {
    run(Command::new(repository().join("scripts/fetch-helm")), None).ok();
    let mut helm = Command::new(repository().join("target/helm/helm"));
    helm.current_dir(repository()).env("KUBECONFIG", lab.kubeconfig()).env("HOME", lab.path());
    helm.args(line.split(' ')).args(scaled_words(&["-n", namespace, "--wait", "--timeout=60s"]));
    run(helm, None)
}
