"""The work of validating a topology grows linearly with its size."""

import cProfile

from plasmacloud.common.network_model.state import NetworkState
from plasmacloud.common.network_model.topology import FloatingAddress, Network, Router, Topology
from plasmacloud.common.network_model.validation import checked


def calls_to_validate(count):
    topology = Topology(
        network={f"n{n}": Network(f"10.{count}.{n}.0/24", "ovn") for n in range(count)},
        router={f"r{n}": Router((f"n{n}",), f"172.16.{count}.{n}/16") for n in range(count)},
        floating={f"f{n}": FloatingAddress(f"172.16.250.{n}", f"v{n}") for n in range(count)},
    )
    with cProfile.Profile() as profile:
        checked(NetworkState({}), topology)
    return sum(entry.callcount for entry in profile.getstats())


def test_four_times_the_resources_take_less_than_five_times_the_calls():
    assert calls_to_validate(200) < 5 * calls_to_validate(50)
