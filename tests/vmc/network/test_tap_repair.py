"""A TAP interface returns to a bridge that was deleted and created again."""

import json
import subprocess
import sys

import pytest

from support.wait import DEADLINE_S

PROGRAM = """
import subprocess
from plasmacloud.vmc.network.bridges import add_tap
from plasmacloud.vmc.network.tap_repair import repair_tap

def ip(command):
    subprocess.run(["ip", *command.split()], check=True)

ip("link add br0 type bridge")
add_tap("tap0", "br0")
assert not repair_tap("tap0", "br0", 0)
ip("link del br0")
ip("link add br0 mtu 4000 type bridge")
assert repair_tap("tap0", "br0", 0)
ip("link set br0 mtu 9000")
assert repair_tap("tap0", "br0", 0)
assert not repair_tap("tap0", "br0", 0)
ip("-json link show tap0")
"""


@pytest.mark.usefixtures("kernel_guest")
def test_a_tap_follows_its_recreated_bridge_and_its_mtu():
    argv = ["unshare", "--user", "--map-root-user", "--net", sys.executable, "-c", PROGRAM]
    (tap,) = json.loads(subprocess.check_output(argv, timeout=DEADLINE_S))
    assert (tap["master"], tap["mtu"], "UP" in tap["flags"]) == ("br0", 9000, True)
