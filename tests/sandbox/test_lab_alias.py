"""Scenarios that users wrote for 0.3.0 import the sandbox from the lab."""

from plasmacloud.sandbox.network import machines


def test_the_labs_import_path_gives_the_same_classes():
    from plasmacloud.lab.sandbox.network.machines import Machines

    assert Machines is machines.Machines
