//! Measures how much a CSI volume delays the start of a pod, in a lab with one node.
//!
//! The benchmark alternates between pods with and without a volume. The claim is already bound, so
//! each start only attaches, stages and publishes the volume. The result includes the time that the
//! test driver itself needs for two bind mounts and for the attacher's two writes.

use serde_json::json;
use skiff_bench::pods::{self, Pods};
use skiff_bench::report::{head, row, spread};
use skiff_tests::{CsiDriver, Lab};

const ROUNDS: usize = 15;

fn main() -> anyhow::Result<()> {
    let lab = Lab::up(1);
    let mut driver = CsiDriver::install(&lab);
    driver.start("node-1");
    lab.apply(&CsiDriver::volume("data"));
    driver.called("NotifyRegistrationStatus");
    let kubeconfig = lab.kubeconfig();
    let pods = Pods { kubeconfig: &kubeconfig, namespace: "default" };
    let pod_without_volume = pods::pod("p", vec![pods::container("c")]);
    let mut pod_with_volume = pod_without_volume.clone();
    pod_with_volume["spec"]["volumes"] =
        json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]);
    pod_with_volume["spec"]["containers"][0]["volumeMounts"] =
        json!([{"name": "v", "mountPath": "/v"}]);

    let mut times_with_volume = Vec::new();
    let mut times_without_volume = Vec::new();
    for _ in 0..ROUNDS {
        for (pod, times) in [
            (&pod_without_volume, &mut times_without_volume),
            (&pod_with_volume, &mut times_with_volume),
        ] {
            times.push(pods.start(&pods::list(vec![pod.clone()]))?.as_secs_f64());
            pods.delete(1)?;
        }
        driver.assert_released();
    }
    let (_, with, slowest) = spread(&mut times_with_volume);
    let without = spread(&mut times_without_volume).1;
    head();
    let measured =
        format!("{:.2} s ({with:.2} against {without:.2}; slowest {slowest:.2})", with - without);
    row("median delay of a pod's start by a CSI volume", &measured, "0.3 s");
    Ok(())
}
