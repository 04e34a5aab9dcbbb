//! Deploys the example in `examples/extension/`, which runs webhooks and an aggregated API server
//! in a pod.

use std::path::Path;

use crate::{kubectl_in, repository, run};

/// Deploys the example with a new certificate, and waits until its API server is available.
pub fn deploy_extension(kubeconfig: &Path) {
    let kubectl_with = |line: &str, input: Option<&str>| {
        let words: Vec<&str> = ["-n", "kube-system"].into_iter().chain(line.split(' ')).collect();
        run(kubectl_in(kubeconfig, &words), input)
    };
    let kubectl = |line: &str| kubectl_with(line, None);
    let example = repository().join("examples/extension");
    let files = tempfile::tempdir().expect("a directory");
    let names = vec!["extension.kube-system.svc".to_owned()];
    let generated = rcgen::generate_simple_self_signed(names).expect("a certificate");
    let certificate = files.path().join("tls.crt");
    let key = files.path().join("tls.key");
    std::fs::write(&certificate, generated.cert.pem()).expect("the certificate's file");
    std::fs::write(&key, generated.signing_key.serialize_pem()).expect("the key's file");
    let certificate = certificate.display();
    let key = key.display();
    kubectl(&format!("create secret tls extension --cert {certificate} --key {key}")).ok();
    let program = example.join("server.py");
    kubectl(&format!("create configmap extension --from-file {}", program.display())).ok();

    let manifest = std::fs::read_to_string(example.join("extension.yaml")).expect("the manifest");
    let bundle = kubectl("get secret extension -o jsonpath={.data.tls\\.crt}").ok();
    kubectl_with("apply -f -", Some(&manifest.replace("CA_BUNDLE", &bundle))).ok();
    let waited =
        kubectl("wait --for=condition=Available apiservice/v1.greetings.example.com --timeout=90s");
    let log = || kubectl("logs deployment/extension --tail=20").stdout;
    assert_eq!(waited.code, 0, "{}\n{}", waited.stderr, log());
}
