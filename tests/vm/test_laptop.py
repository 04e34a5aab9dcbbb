"""The laptop's day of tests/e2e/laptop, with NetworkManager, systemd-resolved and WireGuard."""

import shlex

from .host import eventually
from .test_e2e import SETTINGS, guest  # noqa: F401

# The guest gives up its cards, and so answers only when the day is over.
DAY = f"""sleep 5; systemctl stop 'systemd-networkd*'
    for card in eth0 eth1; do resolvectl revert $card; ip address flush dev $card; ip link set $card down; done
    printf '%s\\n' [main] no-auto-default=* dns=systemd-resolved [keyfile] 'unmanaged-devices=interface-name:eth*' \
        >/etc/NetworkManager/conf.d/day.conf
    systemctl start NetworkManager; ip netns attach laptop 1
    {SETTINGS} TEST_LAPTOP=laptop timeout 40m ./e2e --nocapture --exact laptop::a_day 2>&1 | tee day.part >/dev/console
    wg-quick down wg0; nft flush ruleset; mv day.part day.log; systemctl start systemd-networkd"""


def test_laptop_lives_a_day(guest):  # noqa: F811
    guest.sh(f"echo {shlex.quote(DAY)} >day; systemd-run --same-dir --setenv=HOME bash day")

    def finished_log():
        log = guest.sh("cat day.log", check=False)
        return log if "test result" in log else None

    said = eventually(f"the end of the day, which {guest.console} shows", finished_log, seconds=45 * 60, pause=10)
    print(said)
    assert "ok. 1 passed" in said.splitlines()[-1]
