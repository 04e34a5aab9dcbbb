//! The soak test's everyday operations: rollouts, image pushes, node drains, volume moves, key
//! rotations and changes of users.
//!
//! An operation repeats its commands until they succeed. The checks after the round find any damage
//! that the failed attempts have left.

use std::time::Duration;

use serde_json::Value;
use skiff_tests::words;

use super::objects::{require, string_or_empty};
use super::plan::Step;
use super::registry::{self, RATE_LIMIT_CODE};
use super::shop::{
    Shop, add_student, home_node_of, kubectl_as_student, next_version, scale, set_site_version,
};
use super::world::SoakLab;

/// The time within which a new pod must have a Warning Event with the registry's error.
const WARNING_LIMIT: Duration = Duration::from_secs(180);

pub(super) fn roll_out(world: &SoakLab, shop: &Shop) {
    let version = next_version(&shop.web);
    world.registry.push(&version.to_string(), version);
    let image = registry::image_name(&version.to_string());
    world.kubectl(&format!("-n shop set image deployment/web web={image}"));
}

/// Pushes a new image with the tag `latest`, and restarts the Deployment `visitor`, which uses that
/// tag.
pub(super) fn push_latest_image(world: &SoakLab, shop: &Shop) {
    world.registry.push("latest", next_version(&shop.latest));
    restart_visitor(world);
}

pub(super) fn restart_visitor(world: &SoakLab) {
    world.kubectl("-n shop rollout restart deployment/visitor");
}

/// Pushes an image while the registry responds to pulls with status 429. A new pod must show that
/// error in a Warning Event.
pub(super) fn push_at_rate_limit(world: &SoakLab, shop: &Shop, step: &Step) {
    let earlier = world.wait_for("the visitor", || world.active_pods("visitor"));
    world.registry.set_rate_limited(true);
    push_latest_image(world, shop);
    std::thread::sleep(step.duration);
    let mut attempts = 0;
    world.wait_with_timeout("a warning with the registry's 429", WARNING_LIMIT, || {
        // Restart the pod from time to time, because another fault may have caused the loss of its
        // Events.
        attempts += 1;
        if attempts % 30 == 0 {
            restart_visitor(world);
        }
        let mut pods = world.active_pods("visitor")?;
        pods.retain(|pod| {
            earlier.iter().all(|old_pod| old_pod["metadata"]["uid"] != pod["metadata"]["uid"])
        });
        let messages =
            pods.iter().map(|pod| warning_messages(world, pod)).collect::<Result<String, _>>()?;
        let shows_rate_limit =
            [RATE_LIMIT_CODE, "429 Too Many Requests"].iter().any(|part| messages.contains(part));
        require(shows_rate_limit, || {
            format!("{} new pods have the warnings {messages:?}", pods.len())
        })
    });
    world.registry.set_rate_limited(false);
    restart_visitor(world);
}

/// Returns the messages of the Warning Events of a pod in the namespace `shop`.
pub(super) fn warning_messages(world: &SoakLab, pod: &Value) -> Result<String, String> {
    let mut events = world.list("/api/v1/namespaces/shop/events?fieldSelector=type%3DWarning")?;
    events.retain(|event| event["involvedObject"]["uid"] == pod["metadata"]["uid"]);
    Ok(events.iter().map(|event| string_or_empty(&event["message"]) + "\n").collect())
}

pub(super) fn drain(world: &SoakLab, step: &Step) {
    let node = step.choose(&world.machines.members("node"));
    drain_node(world, &node, "");
    world.kubectl(&format!("uncordon {node}"));
}

/// Cordons a node and evicts its pods. If `label` is not empty, only pods with that label are
/// evicted.
pub(super) fn drain_node(world: &SoakLab, node: &str, label: &str) {
    let flags = format!("--ignore-daemonsets --timeout=60s --pod-selector={label}");
    world.kubectl(&format!("drain {node} {flags}"));
}

pub(super) fn move_database(world: &SoakLab, shop: &Shop, step: &Step) {
    let home = home_node_of(world, &shop.database_volume);
    drain_node(world, &home, "app=db");
    move_volume_to_other_node(world, "data-db-0", &home, step);
    world.kubectl(&format!("uncordon {home}"));
}

pub(super) fn move_files(world: &SoakLab, shop: &Shop, step: &Step) {
    let home = home_node_of(world, &shop.files_volume);
    scale(world, "deployment/web", 0);
    move_volume_to_other_node(world, "files", &home, step);
    scale(world, "deployment/web", 2);
}

fn move_volume_to_other_node(world: &SoakLab, claim: &str, home: &str, step: &Step) {
    let mut others = world.machines.members("node");
    others.retain(|node| node != home);
    let line = format!("-n shop volume move {claim} --to {}", step.choose(&others));
    world.retry_until_success(&line, || world.skiffctl(&words(&line), None).result());
}

pub(super) fn rotate_key(world: &SoakLab) {
    let status = || world.retry_until_success("key status", || world.skiff("key status"));
    let before = status();
    world.retry_until_success("key rotate", || world.skiff("key rotate"));
    assert_ne!(status(), before);
}

/// Replaces the kubeconfig of the user `student`, as if the file had been lost, and then uses the
/// new kubeconfig.
pub(super) fn renew_student(world: &SoakLab) {
    world.retry_until_success("user remove", || world.skiff("user remove student"));
    world.wait_for("the end of the old kubeconfig", || {
        let output = kubectl_as_student(world, "get pods", None);
        require(output.stderr.contains("logged in"), || format!("{output:?}"))
    });
    add_student(world);
    let restart = "rollout restart deployment/student";
    world.retry_until_success(restart, || kubectl_as_student(world, restart, None).result());
}

pub(super) fn edit_site(world: &SoakLab, shop: &Shop) {
    set_site_version(world, next_version(&shop.site));
}
