"""AppArmor profiles, which need a kernel that enforces them."""

from .host import eventually


def test_apparmor_is_off_only_for_the_type_unconfined(cluster):
    profiles = {
        "loaded": {"type": "Localhost", "localhostProfile": "docker-default"},
        "free": {"type": "Unconfined"},
        "reserved": {"type": "Localhost", "localhostProfile": "unconfined"},
    }
    for name, profile in profiles.items():
        cluster.run_pod(name, cluster.nodes[0], "cat /proc/self/attr/current", securityContext={"appArmorProfile": profile})

    def profile_of(name):
        eventually(f"the pod {name}", lambda: cluster.field(f"pod {name}", ".status.phase") == "Succeeded")
        return cluster.kubectl(f"logs {name}")

    assert "docker-default (enforce)" in profile_of("loaded")
    assert "unconfined" in profile_of("free")
    waiting = ".status.containerStatuses[*].state.waiting.message"
    refusal = "is not allowed; specify a profile that is loaded on the node"
    eventually("the refusal", lambda: refusal in cluster.field("pod reserved", waiting))
