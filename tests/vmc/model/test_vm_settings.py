"""Every declared VM setting reaches every interface, with the same meaning."""

import asyncio
import json
from unittest.mock import AsyncMock

import msgspec
import pytest
from click.testing import CliRunner

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.files.toml_file import format_table
from plasmacloud.cli.common.cloud.command import CloudSettings
from plasmacloud.cli.main import cli
from plasmacloud.cli.vm.create import create
from plasmacloud.cli.vm.update import set_vm
from plasmacloud.vmc.model.configuration import configure
from plasmacloud.vmc.model.declarations import Unit
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.settings import CHANGEABLE_SETTINGS, Configuration, WantedDisk, WantedNic
from plasmacloud.vmc.model.spec import WantedVm
from plasmacloud.vmc.service.spec_file import describe, read_descriptions
from plasmacloud.vmc.service.vms.changes import VmPatch
from plasmacloud.vmc.service.vms.creation import NewVm

SPEC = configure(
    VmSpec(name="a", uuid="0" * 32, image="debian", cpus=4, memory_mib=1536, disk_bytes=3 << 30, segment="bridge:br0"),
    Configuration(
        tpm=True,
        vlan=7,
        tags=("101", "no"),
        disks={"data": WantedDisk(size_bytes=1 << 30, bus="sata"), "logs": WantedDisk(size_bytes=1 << 30)},
        nics={"nic1": WantedNic(network="bridge:br0", vlan=20)},
    ),
)


def test_every_changeable_setting_has_options_and_a_patch_field():
    flags = {setting.flag for setting in CHANGEABLE_SETTINGS.values() if setting.kind is not dict}
    for command in (create, set_vm):
        assert flags <= {flag for parameter in command.params for flag in parameter.opts}
    assert {getattr(VmPatch(), name) for name in CHANGEABLE_SETTINGS} == {None}


@pytest.mark.parametrize(
    "wrong", [{"cpus": 1025}, {"priority": -101}, {"hardware": 99}, {"vlan": 4095}, {"network": "A"}]
)
def test_all_bodies_and_files_refuse_the_same_values(wrong):
    (key,) = wrong
    for body, required in ((NewVm, {"name": "a", "image": "x"}), (WantedVm, {"image": "x"}), (VmPatch, {})):
        with pytest.raises(msgspec.ValidationError, match=key):
            msgspec.convert(required | wrong, body)
    with pytest.raises(ConfigError, match=key):
        read_descriptions(json.dumps({"vm": {"a": {"image": "x"} | wrong}}), "f.yaml")


def test_an_exported_vm_is_read_back_without_differences():
    table = describe(WantedVm.of(SPEC))
    for file, text in (("f.toml", format_table("vm", "a", table)), ("f.yaml", json.dumps({"vm": {"a": table}}))):
        assert read_descriptions(text, file)["a"].differences(SPEC) == {}


@pytest.mark.parametrize(
    ("keys", "resets"),
    [
        ("", ["cpus", "memory"]),
        ("cpus = 1\ntpm = false", ["memory"]),
        ("disks.data = {}\nnics = {}", ["cpus", "memory", "disks.data.bus", "disks.logs", "nics.nic1"]),
        ("disks.data = {bus = 'scsi', class = 'nvme'}", ["cpus", "memory", "disks.logs"]),
        ("nics.nic1.network = 'bridge:br1'", ["cpus", "memory", "nics.nic1.vlan"]),
    ],
)
def test_only_changes_caused_by_omitted_keys_are_resets(keys, resets):
    described = read_descriptions(f"[vm.a]\nimage = 'debian'\nnetwork = 'bridge:br0'\n{keys}", "f.toml")
    assert described.resets("a", described["a"].differences(SPEC)) == resets


def test_yaml_values_are_read_by_the_type_of_their_setting():
    text = """
vm:
  101: &base {image: 12.10, vlan: 0100, mac: 52:54:00:12:34:56, tpm: yes, cpus: 0x10, firmware: ~}
  102:
    <<: *base
    after: [101]
    spread: no
    tags: [1_000, 2030-01-01, on]
    nics: {nic1: {network: 20, vlan: 0089}}
"""
    vm = read_descriptions(text, "f.yaml")["102"]
    assert (vm.image, vm.mac, vm.after, vm.spread) == ("12.10", "52:54:00:12:34:56", ("101",), "no")
    assert (vm.vlan, vm.tpm, vm.cpus, vm.firmware) == (100, True, 16, None)
    assert vm.tags == ("1_000", "2030-01-01", "on")
    assert vm.nics == {"nic1": WantedNic(network="20", vlan=89)}


@pytest.mark.parametrize("seconds", [0, 0.25, 10, 100, 600, 86400])
def test_a_formatted_duration_is_parsed_to_the_same_value(seconds):
    assert Unit.SECONDS.parse(Unit.SECONDS.to_text(seconds), "key") == seconds


def request_of(command, line, monkeypatch):
    """Run a command against a cloud that refuses everything, and return the body of its request."""
    cloud = AsyncMock(**{f"{method}.side_effect": ConfigError("refused") for method in ("create", "patch")})
    monkeypatch.setattr(CloudSettings, "run", lambda _settings, work: asyncio.run(work(cloud)))
    result = CliRunner().invoke(cli, ["vm", command, *line.split(), "--no-wait", "--project", "default"])
    assert cloud.mock_calls, result.output
    return cloud.mock_calls[0].args[-2]


def test_create_and_set_convert_options_alike_and_send_only_those_given(monkeypatch):
    line = "--memory 1GB --disk 2GiB --boot cdrom,root --no-tpm --stop-timeout 5m --network lan,model=e1000 --after b"
    expected = {"memory_mib": 954, "disk_bytes": 2 << 30, "boot": ("cdrom", "root"), "tpm": False, "after": ("b",)}
    expected |= {"stop_timeout_s": 300.0, "network": "lan", "nic_model": "e1000"}
    assert request_of("create", "x a", monkeypatch) == NewVm(name="a", image="x")
    assert request_of("create", f"x a {line}", monkeypatch) == NewVm(name="a", image="x", **expected)
    assert request_of("set", f"a {line} --tag t", monkeypatch) == VmPatch(**expected, add_tags=("t",))


def test_new_user_data_in_a_file_is_reported_to_reset_stored_keys(tmp_path):
    (tmp_path / "web.yaml").write_text("#cloud-config\n")
    described = read_descriptions("[vm.a]\nimage = 'debian'\ncloud-init = 'web.yaml'", str(tmp_path / "f.toml"))
    for stored, dropped in (("", []), ("digest", ["ssh-keys"])):
        changes = described["a"].differences(VmSpec(name="a", uuid="u", image="debian", cloud_init=stored))
        assert described.omitted_cloud_init("a", changes)[:1] == dropped
