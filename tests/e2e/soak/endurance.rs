//! The endurance test: it makes a million updates and runs thousands of short-lived pods. At the
//! end, memory and disk usage may be at most 20% above their peak during the first tenth of the
//! run.
//!
//! Events are kept for an hour by design, so the test deletes them after each tenth.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures::future::join_all;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Api, Patch, PatchParams};
use serde_json::json;
use skiff_tests::{Lab, client_of, eventually, step};

use super::bounds::{disk_kib, resident_kib};
use super::objects::require;
use crate::faults::{number_from_env, read_lab_plan};

/// The number of ConfigMaps that are updated. Each ConfigMap has its own client.
const OBJECTS: u64 = 32;
/// The approximate size of each ConfigMap's data.
const OBJECT_BYTES: usize = 1000;
/// The number of pods in one Job. The pods are deleted together with the Job.
const PODS_PER_JOB: u64 = 50;
/// The number of a Job's pods that run in parallel.
const PARALLEL_PODS: u64 = 6;
/// Growth up to this many KiB is always allowed, because a node's data directory has only a few
/// blocks.
const TOLERATED_GROWTH_KIB: u64 = 256;
const LIMIT: Duration = Duration::from_secs(600);

/// Memory and disk usage in KiB, by keys such as `node-1 memory`.
type Usage = BTreeMap<String, u64>;

#[test]
#[ignore = "make endurance"]
fn updates_and_pods_leave_memory_and_disk_flat() {
    let updates = number_from_env("SKIFF_ENDURANCE_UPDATES", 1_000_000) / 10;
    let pods = number_from_env("SKIFF_ENDURANCE_PODS", 5_000) / 10;
    let lab = Lab::up_with(3, 2);
    for object in 0..OBJECTS {
        lab.kubectl_line(&format!("create configmap object-{object}")).ok();
    }
    // The first `kubectl apply` fetches the OpenAPI documents, which causes a peak in memory usage.
    // Do this before measuring, so that the peak does not raise the limit.
    run_pods(&lab, 0, 1);
    let begun = Instant::now();
    let mut first_peak = Usage::new();
    for tenth in 1..=10 {
        let peak = peak_usage_during(
            &lab,
            || update_config_maps(&lab, tenth, updates),
            || run_pods(&lab, tenth, pods),
        );
        lab.kubectl_line("delete --raw /api/v1/namespaces/default/events").ok();
        step(&format!("tenth {tenth} after {:.0?}, peaks in KiB: {peak:?}", begun.elapsed()));
        if tenth == 1 {
            first_peak = peak;
        }
    }
    // Wait for the usage to fall: the store may be writing a checkpoint, and the allocator returns
    // memory with a delay.
    let last = eventually("memory and disk", Duration::from_secs(60), || {
        let last = measure_usage(&lab);
        let grown = Vec::from_iter(last.iter().filter(|(what, now)| {
            **now > first_peak[*what] + (first_peak[*what] / 5).max(TOLERATED_GROWTH_KIB)
        }));
        require(grown.is_empty(), || format!("{grown:?} KiB, after peaks of {first_peak:?}"))?;
        Ok(last)
    });
    println!("| KiB | peak in the first tenth | at the end |\n|---|---|---|");
    last.iter().for_each(|(what, now)| println!("| {what} | {} | {now} |", first_peak[what]));
}

/// Runs two functions in parallel, and returns the highest usage that was measured while they ran.
fn peak_usage_during(
    lab: &Lab,
    first_work: impl FnOnce() + Send,
    second_work: impl FnOnce() + Send,
) -> Usage {
    std::thread::scope(|scope| {
        let threads = [scope.spawn(first_work), scope.spawn(second_work)];
        let mut peak = measure_usage(lab);
        while !threads.iter().all(|thread| thread.is_finished()) {
            std::thread::sleep(Duration::from_millis(500));
            for (what, now) in measure_usage(lab) {
                peak.entry(what).and_modify(|most| *most = now.max(*most));
            }
        }
        peak
    })
}

fn measure_usage(lab: &Lab) -> Usage {
    let mut usage = Usage::new();
    for name in read_lab_plan(lab).machines.iter().map(|machine| &machine.name) {
        let pid = skiff_lab::process::running(&lab.path().join(format!("{name}.pid")));
        let pid = pid.unwrap_or_else(|| panic!("{name} has ended"));
        usage.insert(format!("{name} memory"), resident_kib(pid));
        usage.insert(format!("{name} disk"), disk_kib(&lab.path().join(name)).unwrap());
    }
    assert!(usage.values().all(|amount| *amount > 0), "{usage:?}");
    usage
}

/// Updates the ConfigMaps at least `count` times in total, each time with a new value.
fn update_config_maps(lab: &Lab, tenth: u32, count: u64) {
    let server = format!("https://127.0.0.1:{}", read_lab_plan(lab).port);
    let write = async |object: u64| {
        let client = client_of(&lab.kubeconfig(), &server).await;
        let api = Api::<ConfigMap>::namespaced(client, "default");
        let name = format!("object-{object}");
        let params = PatchParams::default();
        let mut failures = 0;
        for iteration in 0..count.div_ceil(OBJECTS) {
            let value = format!("{tenth}-{iteration:x<OBJECT_BYTES$}");
            let patch = Patch::Merge(json!({"data": {"value": value}}));
            // Retry after an error, because a busy machine can cause a leader election.
            while let Err(error) = api.patch_metadata(&name, &params, &patch).await {
                failures += 1;
                assert!(failures < 20, "{name}: {error}");
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        }
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(join_all((0..OBJECTS).map(write)));
}

/// Runs `count` pods to completion, and deletes them.
fn run_pods(lab: &Lab, tenth: u32, count: u64) {
    for first in (0..count).step_by(PODS_PER_JOB as usize) {
        let name = format!("batch-{tenth}-{first}");
        let completions = PODS_PER_JOB.min(count - first);
        lab.apply(&[json!({
            "apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": name},
            "spec": {"completions": completions, "parallelism": PARALLEL_PODS, "template": {"spec": {
                "restartPolicy": "Never",
                "containers": [{
                    "name": "c", "image": "skiff-example/busybox:latest",
                    "imagePullPolicy": "Never", "command": ["true"],
                }],
            }}},
        })]);
        let wait = format!("job/{name} --timeout=300s");
        lab.kubectl_line(&format!("wait --for=condition=Complete {wait}")).ok();
        lab.kubectl_line(&format!("delete {wait}")).ok();
        lab.wait("the end of the pods", LIMIT, &["get", "pods", "-o", "name"], str::is_empty);
    }
}
