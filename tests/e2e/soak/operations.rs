//! Everyday operations of the soak test: rollouts, pushes, drains, volume moves, keys and users.
//!
//! An operation repeats its commands until they succeed, and the checks after the round judge
//! what the failed attempts have left behind.

use std::time::Duration;

use serde_json::Value;
use skiff_tests::words;

use super::objects::{ensure, text};
use super::plan::Step;
use super::registry::{self, LIMITED};
use super::shop::{Shop, add_student, as_student, home_of, next, scale, set_site};
use super::world::World;

/// Time for a new pod to report the registry's error.
const WARNING_LIMIT: Duration = Duration::from_secs(180);

pub(super) fn roll_out(world: &World, shop: &Shop) {
    let version = next(&shop.web);
    world.registry.push(&version.to_string(), version);
    let image = registry::image(&version.to_string());
    world.kubectl(&format!("-n shop set image deployment/web web={image}"));
}

/// Pushes a new `latest`, and restarts its pod.
pub(super) fn push(world: &World, shop: &Shop) {
    world.registry.push("latest", next(&shop.latest));
    restart_visitor(world);
}

pub(super) fn restart_visitor(world: &World) {
    world.kubectl("-n shop rollout restart deployment/visitor");
}

/// Pushes while the registry answers 429. A new pod has to show that answer.
pub(super) fn push_at_rate_limit(world: &World, shop: &Shop, step: &Step) {
    let earlier = world.until("the visitor", || world.pods("visitor"));
    world.registry.limit(true);
    push(world, shop);
    std::thread::sleep(step.lasts);
    let mut attempts = 0;
    world.within("a warning with the registry's 429", WARNING_LIMIT, || {
        // Another fault may have taken the pod's Events.
        attempts += 1;
        if attempts % 30 == 0 {
            restart_visitor(world);
        }
        let mut pods = world.pods("visitor")?;
        pods.retain(|pod| earlier.iter().all(|it| it["metadata"]["uid"] != pod["metadata"]["uid"]));
        let said = pods.iter().map(|pod| warnings(world, pod)).collect::<Result<String, _>>()?;
        let has_it = [LIMITED, "429 Too Many Requests"].iter().any(|part| said.contains(part));
        ensure(has_it, || format!("{} new pods have the warnings {said:?}", pods.len()))
    });
    world.registry.limit(false);
    restart_visitor(world);
}

/// The messages of the Warning events of a pod of the shop.
pub(super) fn warnings(world: &World, pod: &Value) -> Result<String, String> {
    let mut events = world.list("/api/v1/namespaces/shop/events?fieldSelector=type%3DWarning")?;
    events.retain(|event| event["involvedObject"]["uid"] == pod["metadata"]["uid"]);
    Ok(events.iter().map(|event| text(&event["message"]) + "\n").collect())
}

pub(super) fn drain(world: &World, step: &Step) {
    let node = step.choose(&world.machines.members("node"));
    evict(world, &node, "");
    world.kubectl(&format!("uncordon {node}"));
}

/// Cordons a node and evicts its pods, or those with a label.
pub(super) fn evict(world: &World, node: &str, label: &str) {
    let flags = format!("--ignore-daemonsets --timeout=60s --pod-selector={label}");
    world.kubectl(&format!("drain {node} {flags}"));
}

pub(super) fn move_database(world: &World, shop: &Shop, step: &Step) {
    let home = home_of(world, &shop.database_volume);
    evict(world, &home, "app=db");
    move_away(world, "data-db-0", &home, step);
    world.kubectl(&format!("uncordon {home}"));
}

pub(super) fn move_files(world: &World, shop: &Shop, step: &Step) {
    let home = home_of(world, &shop.files_volume);
    scale(world, "deployment/web", 0);
    move_away(world, "files", &home, step);
    scale(world, "deployment/web", 2);
}

fn move_away(world: &World, claim: &str, home: &str, step: &Step) {
    let mut others = world.machines.members("node");
    others.retain(|node| node != home);
    let line = format!("-n shop volume move {claim} --to {}", step.choose(&others));
    world.insist(&line, || world.skiffctl(&words(&line), None).result());
}

pub(super) fn rotate_key(world: &World) {
    let status = || world.insist("key status", || world.skiff("key status"));
    let before = status();
    world.insist("key rotate", || world.skiff("key rotate"));
    assert_ne!(status(), before);
}

/// Replaces the student's kubeconfig, as after its loss, and uses the new one.
pub(super) fn renew_student(world: &World) {
    world.insist("user remove", || world.skiff("user remove student"));
    world.until("the end of the old kubeconfig", || {
        let said = as_student(world, "get pods", None);
        ensure(said.stderr.contains("logged in"), || format!("{said:?}"))
    });
    add_student(world);
    let restart = "rollout restart deployment/student";
    world.insist(restart, || as_student(world, restart, None).result());
}

pub(super) fn edit_site(world: &World, shop: &Shop) {
    set_site(world, next(&shop.site));
}
