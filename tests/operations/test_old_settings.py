"""An upgrade first asks the operator to settle the old defaults that it cannot replace safely."""

import pytest

from plasmacloud import __version__
from plasmacloud.base.files.machine_roster import roster_file
from plasmacloud.cluster.machine_config import MachineConfig
from plasmacloud.operations.maintenance.machine import NotNow
from plasmacloud.operations.maintenance.old_settings import check_old_settings


def test_an_open_cluster_must_be_closed_first(tmp_path):
    machine = MachineConfig(name="n1", address="10.0.0.1", data_dir=str(tmp_path), pki=str(tmp_path))
    with pytest.raises(NotNow, match="still open"):
        check_old_settings(machine, {}, "0.7.0")
    check_old_settings(machine, {}, __version__)
    roster_file(tmp_path / "n1.crt").touch()
    check_old_settings(machine, {}, "0.7.0")


def test_a_host_with_the_implied_fixed_reserve_needs_a_chosen_one(tmp_path):
    machine = MachineConfig(name="n1", address="10.0.0.1", data_dir=str(tmp_path), insecure=True)
    (tmp_path / "host").mkdir()
    (tmp_path / "host" / "incarnation").touch()
    with pytest.raises(NotNow, match="1 GiB"):
        check_old_settings(machine, {"host": {}}, "0.7.0")
    for chosen in ({"memory-reserve": "fixed"}, {"memory": "8GiB"}):
        check_old_settings(machine, {"host": chosen}, "0.7.0")
    (tmp_path / "host" / "scaled-reserve").touch()
    check_old_settings(machine, {"host": {}}, "0.7.0")
