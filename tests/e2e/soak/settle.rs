//! Waits until the cluster has become stable after a round: the machines are ready, the workloads
//! run, and nothing writes any more.
//!
//! The test repairs nothing, except that it restarts a process that has exited, as systemd would.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::Value;

use super::objects::{
    array_items, has_finished, is_ready, name_of, require, revision_of, string_or_empty,
};
use super::shop::Shop;
use super::world::SoakLab;

/// The resources that the test searches for recent changes if the cluster does not stop writing.
/// The result goes into the failure message.
const RESOURCES_TO_SEARCH: &str = "nodes,all,events,endpoints,endpointslices,configmaps,secrets,pv,pvc,\
    ingresses,pdb,resourcequotas,trafficpolicies,sites";
/// The expected numbers of Deployments, DaemonSets and StatefulSets. They cover the shop, the
/// operator and its site, the student's Deployment, the gateway and the mesh.
const WORKLOAD_COUNTS: [(&str, usize); 3] =
    [("deployments", 6), ("daemonsets", 2), ("statefulsets", 1)];

/// Waits until all machines are ready, and the cluster's masters and nodes are exactly these
/// machines.
pub(super) fn wait_for_machines(world: &SoakLab) {
    world.wait_for("the machines settle", || {
        for machine in
            world.machines.members("").iter().filter(|machine| world.pid(machine).is_none())
        {
            let log = world.log(machine);
            world.note(&format!("    {machine} has ended: {}", log.lines().last().unwrap_or("")));
            world.start_machine(machine);
        }
        let rows = world.lab.machines();
        let unready = rows.iter().find(|row| row["ready"] != true);
        unready.map_or(Ok(()), |row| Err(format!("{} is not ready", row["name"])))?;
        let group = world.get("/skiff/v1/members")?;
        let voter = |member: &Value| {
            if member["voter"] == true {
                string_or_empty(&member["name"])
            } else {
                member.to_string()
            }
        };
        let mut known = BTreeSet::from_iter(array_items(&group["members"]).iter().map(voter));
        for node in world.list("/api/v1/nodes")? {
            let taints = &node["spec"]["taints"];
            require(array_items(taints).is_empty(), || format!("{} has {taints}", name_of(&node)))?;
            known.insert(name_of(&node));
        }
        let is_exact = array_items(&group["members"]).len() == 3 && known.len() == 6;
        require(is_exact && known.iter().eq(&world.machines.members("")), || format!("{known:?}"))?;
        // This command fails while a key rotation is unfinished.
        world.skiff("key status")
    });
}

/// Waits until exactly the desired pods run, and only the two permanent volumes (for the database
/// and the files) exist.
pub(super) fn wait_for_workloads(world: &SoakLab, shop: &Shop) {
    world.wait_for("the workloads settle", || {
        let mut wanted = 0;
        for (kind, count) in WORKLOAD_COUNTS {
            let all = world.list(&format!("/apis/apps/v1/{kind}"))?;
            require(all.len() == count, || format!("there are {} {kind}", all.len()))?;
            wanted += all.iter().map(rolled_out_pod_count).sum::<Result<u64, _>>()?;
        }
        let jobs = world.list("/apis/batch/v1/jobs")?;
        jobs.first().map_or(Ok(()), |job| Err(format!("{}: {}", name_of(job), job["status"])))?;
        let mut pods = world.list("/api/v1/pods")?;
        // Ignore evicted pods, because their objects are kept, as in Kubernetes.
        pods.retain(|pod| !has_finished(pod) || !pod["metadata"]["deletionTimestamp"].is_null());
        let unready = pods.iter().find(|pod| !is_ready(pod));
        unready.map_or(Ok(()), |pod| Err(format!("{}: {}", name_of(pod), pod["status"])))?;
        require(pods.len() as u64 == wanted, || format!("{} pods for {wanted}", pods.len()))?;
        let volumes = world.list("/api/v1/persistentvolumes")?;
        for volume in &volumes {
            let annotations = &volume["metadata"]["annotations"];
            let is_at_rest = [&shop.database_volume, &shop.files_volume]
                .contains(&&name_of(volume))
                && volume["status"]["phase"] == "Bound"
                && ["skiff.dev/transfer", "skiff.dev/copies"]
                    .iter()
                    .all(|key| annotations[key].is_null());
            require(is_at_rest, || format!("the volume {volume}"))?;
        }
        require(volumes.len() == 2, || format!("there are {} volumes", volumes.len()))
    });
}

/// Returns the number of a workload's pods. Fails unless all of them are up to date and ready.
fn rolled_out_pod_count(workload: &Value) -> Result<u64, String> {
    let status = &workload["status"];
    let (wanted, counts) = match workload["spec"]["replicas"].as_u64() {
        Some(replicas) => (replicas, ["replicas", "updatedReplicas", "readyReplicas"]),
        None => (3, ["desiredNumberScheduled", "updatedNumberScheduled", "numberReady"]),
    };
    let is_done = status["observedGeneration"] == workload["metadata"]["generation"]
        && counts.iter().all(|count| status[count] == wanted);
    require(is_done, || format!("{}: {status}", name_of(workload))).map(|()| wanted)
}

/// Waits for a period of `length` in which the only writes to the store are changes of Leases and
/// deletions of expired Events.
pub(super) fn wait_for_quiet(world: &SoakLab, length: Duration) {
    world.note(&format!("check: nothing but leases for {length:?}"));
    world.retry_until_success("a quiet time", || {
        let from = world.revision()?;
        std::thread::sleep(length);
        let mut others = BTreeSet::from_iter(from + 1..=world.revision()?);
        require(!others.is_empty(), || "not even a lease is written".into())?;
        for (path, change) in
            [("/apis/coordination.k8s.io/v1/leases", ""), ("/api/v1/events", "DELETED")]
        {
            if others.is_empty() {
                return Ok(());
            }
            let watch = format!("{path}?watch=true&resourceVersion={from}&timeoutSeconds=1");
            for event in world.get_raw(&watch)?.lines().flat_map(serde_json::from_str::<Value>) {
                if string_or_empty(&event["type"]).starts_with(change) {
                    others.remove(&revision_of(&event["object"]));
                }
            }
        }
        require(others.is_empty(), || {
            format!(
                "{} other writes, among them {:?}",
                others.len(),
                objects_written_since(world, from)
            )
        })
    });
}

fn objects_written_since(world: &SoakLab, revision: u64) -> Vec<String> {
    let output = world.skiffctl(&["get", RESOURCES_TO_SEARCH, "-A", "-o", "json"], None).stdout;
    let all: Value = serde_json::from_str(&output).unwrap_or_default();
    let written = array_items(&all["items"]).iter().filter(|object| revision_of(object) > revision);
    written
        .map(|object| {
            format!(
                "{} {} {}",
                string_or_empty(&object["kind"]),
                name_of(object),
                string_or_empty(&object["message"])
            )
        })
        .collect()
}
