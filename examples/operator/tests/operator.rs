//! Runs the example operator as a pod in a lab, and tests a Site from its creation to its deletion.

use std::process::Command;
use std::time::Duration;

use skiff_tests::{Lab, Namespace, eventually, run};

const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn a_site_is_served_scaled_and_cleaned_up() {
    let mut build = Command::new("./build-image");
    build.arg(env!("CARGO_BIN_EXE_site-operator"));
    run(build, None).ok();
    let lab = Lab::up(1);
    lab.kubectl(&["apply", "-f", "operator.yaml"]).ok();
    let shop = Namespace::new(&lab, "shop");
    eventually("the kind Site", TIMEOUT, || {
        let log = |_| lab.kubectl(&["logs", "deployment/site-operator"]).stdout;
        shop.kubectl("apply -f site.yaml").result().map_err(log)
    });

    let get_ready_count = "get site hello -o jsonpath={.status.ready}";
    shop.wait("one pod by default", get_ready_count, |output| output == "1");
    let page = shop.kubectl("exec deployment/hello -- wget -qO- 127.0.0.1").ok();
    assert_eq!(page, "Hello from an operator");
    shop.kubectl("scale site hello --replicas=2").ok();
    shop.wait("two pods", get_ready_count, |output| output == "2");
    let rejection =
        shop.kubectl(r#"patch site hello --type=merge -p {"spec":{"text":""}}"#).refused();
    assert!(rejection.contains("a page needs text"), "{rejection}");

    let other_site = include_str!("../site.yaml").replace("hello", "other");
    shop.kubectl_with("apply -f -", &other_site).ok();
    let get_site_list = "get configmap sites -o jsonpath={.data}";
    shop.wait("both entries", get_site_list, |output| {
        output.contains("hello") && output.contains("other")
    });
    shop.kubectl("delete site hello --timeout=60s").ok();
    assert_eq!(shop.kubectl(get_site_list).ok(), r#"{"other":"Hello from an operator"}"#);
    shop.kubectl("delete crd sites.example.com --timeout=60s").ok();
    shop.wait("no Deployments", "get deployments -o name", str::is_empty);
}
