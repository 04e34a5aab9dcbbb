//! Tests that `skiff lab down` removes a lab completely. The test compares the host's state before
//! and after the lab, so no other cluster may run on the machine.

use skiff_tests::{Footprint, Lab, containers_of};

use crate::lab::ensure_guestbook;

#[test]
fn lab_down_leaves_nothing_behind() {
    let before = Footprint::take();
    let lab = Lab::up(3);
    ensure_guestbook(&lab);
    for (line, expected) in [
        (&["kill", "node-2"][..], "killed node-2"),
        (&["start", "node-1", "node-2"][..], "started node-2, and node-1 was already running"),
        (&["down"][..], "`unset KUBECONFIG`"),
    ] {
        let output = lab.lab(line);
        assert_eq!(output.ok(), "");
        assert!(output.stderr.contains(expected), "{}", output.stderr);
    }
    Footprint::take().assert_unchanged_since(&before);
    for name in ["node-1", "node-2", "node-3"] {
        assert_eq!(containers_of(&lab.path().join(name), false), Vec::<String>::new(), "{name}");
    }
    lab.lab(&["down"]).ok();
}
