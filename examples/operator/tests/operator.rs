//! Runs the operator as a pod on a lab, and follows a site from creation to deletion.

use std::process::Command;
use std::time::Duration;

use skiff_tests::{Lab, Namespace, eventually, run};

const LIMIT: Duration = Duration::from_secs(60);

#[test]
fn a_site_is_served_scaled_and_cleaned_up() {
    let mut build = Command::new("./build-image");
    build.arg(env!("CARGO_BIN_EXE_site-operator"));
    run(build, None).ok();
    let lab = Lab::up(1);
    lab.kubectl(&["apply", "-f", "operator.yaml"]).ok();
    let shop = Namespace::new(&lab, "shop");
    eventually("the kind Site", LIMIT, || {
        let log = |_| lab.kubectl(&["logs", "deployment/site-operator"]).stdout;
        shop.kubectl("apply -f site.yaml").result().map_err(log)
    });

    let ready = "get site hello -o jsonpath={.status.ready}";
    shop.wait("one pod by default", ready, |said| said == "1");
    let page = shop.kubectl("exec deployment/hello -- wget -qO- 127.0.0.1").ok();
    assert_eq!(page, "Hello from an operator");
    shop.kubectl("scale site hello --replicas=2").ok();
    shop.wait("two pods", ready, |said| said == "2");
    let empty = shop.kubectl(r#"patch site hello --type=merge -p {"spec":{"text":""}}"#).refused();
    assert!(empty.contains("a page needs text"), "{empty}");

    let other = include_str!("../site.yaml").replace("hello", "other");
    shop.kubectl_with("apply -f -", &other).ok();
    let directory = "get configmap sites -o jsonpath={.data}";
    shop.wait("both entries", directory, |said| said.contains("hello") && said.contains("other"));
    shop.kubectl("delete site hello --timeout=60s").ok();
    assert_eq!(shop.kubectl(directory).ok(), r#"{"other":"Hello from an operator"}"#);
    shop.kubectl("delete crd sites.example.com --timeout=60s").ok();
    shop.wait("no Deployments", "get deployments -o name", str::is_empty);
}
