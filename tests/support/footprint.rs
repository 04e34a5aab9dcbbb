//! Records the host's footprint, which is all state that Skiff could leave behind on the host. A
//! test compares the footprints from before and after a cluster ran.

use std::path::Path;
use std::process::Command;

use crate::run;

/// A record of the host's network interfaces, addresses, routes, rules, network namespaces and
/// mounts.
#[derive(Debug, PartialEq, Eq)]
pub struct Footprint(Vec<(&'static str, String)>);

impl Footprint {
    /// Records the host's current state.
    pub fn take() -> Self {
        let commands: [(&str, &[&str]); 7] = [
            ("interfaces", &["ip", "-o", "link", "show"]),
            ("addresses", &["ip", "-o", "address", "show"]),
            ("routes", &["ip", "route", "show", "table", "all"]),
            ("policies", &["ip", "rule", "show"]),
            ("rules", &["nft", "list", "ruleset"]),
            ("namespaces", &["ip", "netns", "list"]),
            ("mounts", &["cat", "/proc/self/mounts"]),
        ];
        Self(commands.map(|(name, words)| (name, normalize_output(name, &stdout_of(words)))).into())
    }

    /// Panics if this footprint differs from `before`, and shows the first difference.
    #[track_caller]
    pub fn assert_unchanged_since(&self, before: &Self) {
        for ((name, now), (_, before)) in self.0.iter().zip(&before.0) {
            assert_eq!(before, now, "{name} differ");
        }
    }
}

/// Returns the sorted IDs of the containers that belong to the cluster with this data directory. If
/// `running` is true, only running containers are included.
pub fn containers_of(data_dir: &Path, running: bool) -> Vec<String> {
    let mut hash = Command::new("sha256sum");
    hash.arg("-");
    let hash = run(hash, data_dir.to_str()).ok();
    let mut list = Command::new("docker");
    list.args([
        "ps",
        "--quiet",
        "--no-trunc",
        "--filter",
        &format!("label=skiff.instance={}", &hash[..8]),
    ]);
    if !running {
        list.arg("--all");
    }
    let mut ids: Vec<String> = run(list, None).ok().lines().map(str::to_owned).collect();
    ids.sort();
    ids
}

/// Panics if an unused sandbox image is left in Docker. The check waits for some seconds, because
/// another cluster may have just loaded an image that it will use soon.
#[track_caller]
pub fn assert_no_sandbox_image() {
    crate::eventually("no unused sandbox image", std::time::Duration::from_secs(10), || {
        let images = stdout_of(&["docker", "images", "--quiet", "--no-trunc", "skiff/pause"]);
        let unused = images.lines().find(|image| {
            let filter = format!("ancestor={image}");
            stdout_of(&["docker", "ps", "--all", "--quiet", "--filter", &filter]).is_empty()
        });
        unused.map_or(Ok(()), |image| Err(format!("{image} is left")))
    });
}

fn stdout_of(words: &[&str]) -> String {
    let mut command = Command::new(words[0]);
    command.args(&words[1..]);
    run(command, None).stdout
}

/// Normalizes a command's output, so that counters and the order of lines cause no differences.
/// Only nftables rules keep their order.
fn normalize_output(name: &str, text: &str) -> String {
    let mut lines: Vec<String> = text
        .lines()
        .map(str::trim_end)
        .filter(|line| !line.is_empty())
        .map(without_counters)
        .collect();
    if name == "mounts" {
        lines.retain(|line| line.contains("skiff"));
    }
    lines.sort_unstable_by_key(|line| if name == "rules" { String::new() } else { line.clone() });
    lines.join("\n")
}

fn without_counters(line: &str) -> String {
    let mut words = Vec::new();
    let mut skip = 0;
    for word in line.split(' ') {
        if skip > 0 {
            skip -= 1;
            continue;
        }
        match word {
            // Skip the numbers of an nftables counter, such as `counter packets 3 bytes 252`.
            "packets" | "bytes" => skip = 1,
            // Skip the remaining lifetime of a leased address or route.
            "valid_lft" | "preferred_lft" | "expires" => skip = 1,
            word => words.push(word),
        }
    }
    words.join(" ")
}
