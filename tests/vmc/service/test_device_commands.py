"""Devices, tags and SSH keys in the CLI, in spec files and in the HTTP API, on scripted hosts."""

import json
import tomllib
from pathlib import Path
from typing import Any

import msgspec
import pytest
import yaml
from curl_api import Api
from running_plane import Plasma, RunningPlane

from plasmacloud.base.errors import ExitCode
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.cloud_init import files_of, stored_seed
from plasmacloud.vmc.model.records import VmSpec, encode_record
from plasmacloud.vmc.service.vms import read_inventory

KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIBERERERERERERERERERERERERERERERERERERERERER ann@example"


@pytest.fixture
def upgraded(plane: RunningPlane) -> RunningPlane:
    """The plane, with hosts that have hardware version 3 and UEFI, but no TPM."""
    for host in plane.do(lambda it: read_inventory(it.client)).hosts.values():
        assert host.record is not None
        record = msgspec.structs.replace(host.record, hardware=3, features=("devices", "uefi"))
        put(plane, records.HOSTS + host.name, encode_record(record))
    return plane


def put(plane: RunningPlane, key: str, value: bytes) -> None:
    plane.do(lambda it: it.client.put(key, value))


def spec_of(plane: RunningPlane, name: str) -> VmSpec:
    spec = plane.do(lambda it: read_inventory(it.client)).vms[name].spec
    assert spec is not None
    return spec


def ok(plasma: Plasma, line: str, *more: str) -> str:
    done = plasma("vm", *line.split(), *more)
    assert done.exit_code == ExitCode.OK, done.output
    return done.stdout


def refused(plasma: Plasma, line: str, *more: str) -> str:
    done = plasma("vm", *line.split(), *more)
    assert done.exit_code != ExitCode.OK, (line, done.output)
    assert isinstance(done.exception, SystemExit), done.exception
    return done.stderr


def test_repeated_flags_give_several_devices_that_survive_export_and_apply(
    upgraded: RunningPlane, plasma: Plasma, tmp_path: Path
) -> None:
    flags = "--disk 1GiB --disk 2GiB --disk 3GiB,name=logs,bus=sata --network inside --network bridge:br0,vlan=20"
    ok(plasma, f"create ticker db --stopped {flags} --replicas 3 --firmware uefi --cdrom ticker --tag b --tag a=1")
    exported = ok(plasma, "export")
    assert tomllib.loads(exported)["vm"]["db"] == {
        "image": "ticker",
        "memory": "1GiB",
        "disk": "1GiB",
        "running": False,
        "network": "inside",
        "hardware": 3,
        "replicas": 3,
        "cdrom": "ticker",
        "firmware": "uefi",
        "tags": ["a=1", "b"],
        "disks": {"disk1": {"size": "2GiB"}, "logs": {"size": "3GiB", "bus": "sata"}},
        "nics": {"nic1": {"network": "bridge:br0", "vlan": 20}},
    }
    file = tmp_path / "db.toml"
    file.write_text(exported)
    assert ok(plasma, "apply", str(file)) == "db: is as described\n"
    file.write_text(exported.replace("disk1 =", "data =").replace('disk = "1GiB"', 'disk = "5GiB"'))
    assert "omits: disks.disk1 of db" in refused(plasma, "apply", str(file))
    assert ok(plasma, "export") == exported
    assert "data(2" in ok(plasma, "apply", str(file), "--yes")
    listed = json.loads(ok(plasma, "disk list db -o json"))
    assert [(it["name"], it["size_bytes"] >> 30, it["state"]) for it in listed] == [
        ("root", 5, "attached"),
        ("disk1", 2, "detached"),
        ("logs", 3, "attached"),
        ("data", 2, "attached"),
    ]
    ok(plasma, "disk delete db disk1")
    assert "disk1" not in ok(plasma, "disk list db") + ok(plasma, "show db")


def test_refusals_change_nothing(upgraded: RunningPlane, plasma: Plasma) -> None:
    ok(plasma, "create ticker other --stopped --network lan,mac=02:00:00:00:00:01")
    ok(plasma, "create ticker db --stopped --disk 2GiB --disk 1GiB")
    before = spec_of(upgraded, "db")
    for line, message in {
        "set db --disk 1GiB": "cannot shrink",
        "set db --tpm": "no host provides tpm",
        "set db --firmware uefi": "UEFI does not start with 64MiB",
        "set db --hardware 2": "need hardware version 3",
        "cdrom insert db missing": "has no image 'missing'",
        "nic add db lan --mac 02:00:00:00:00:01": "other already has the MAC address",
        "nic remove db nic1": "has no NIC 'nic1'",
        "disk create db 1GiB --name disk1": "already has a disk",
        "disk detach db root": "always attached",
        "disk delete db disk1": "is attached",
        "create blank new": "a blank disk needs a size",
        "create ticker new --disk 1GiB,name=data": "the first --disk is the root disk",
    }.items():
        assert message in refused(plasma, line), line
    assert spec_of(upgraded, "db") == before


def test_apply_checks_the_whole_file_first(upgraded: RunningPlane, plasma: Plasma, tmp_path: Path) -> None:
    file = tmp_path / "shop.toml"
    file.write_text('[vm.db]\nimage = "ticker"\n[vm.web]\nimage = "tikcer"\nafter = ["db"]\n')
    for flags in ((), ("--dry-run",)):
        assert "web: the pool 'default' has no image 'tikcer'" in refused(plasma, "apply", str(file), *flags)
    assert json.loads(ok(plasma, "list -o json")) == []


def test_tags_filter_the_list(upgraded: RunningPlane, plasma: Plasma) -> None:
    ok(plasma, "create ticker a --stopped --tag prod --tag web")
    ok(plasma, "create ticker b --stopped --tag web")
    ok(plasma, "set b --tag prod --untag web")

    def names(flags: str) -> list[str]:
        return [vm["name"] for vm in json.loads(ok(plasma, f"list -o json {flags}"))]

    assert (names("--tag prod"), names("--tag prod --tag web"), names("--tag none")) == (["a", "b"], ["a"], [])


def test_ssh_keys_and_user_data_change_independently(upgraded: RunningPlane, plasma: Plasma, tmp_path: Path) -> None:
    def seen_by_the_guest() -> tuple[dict[str, Any], bytes]:
        spec = spec_of(upgraded, "web")
        seed = upgraded.do(lambda it: stored_seed(it.client, spec))
        assert seed is not None
        files = files_of(seed, spec.name, spec.instance_id or spec.uuid)
        return yaml.safe_load(files["meta-data"]), files["user-data"]

    (tmp_path / "id.pub").write_text(f"{KEY}\n")
    (tmp_path / "id").write_text("-----BEGIN OPENSSH PRIVATE KEY-----\nsecret\n")
    (tmp_path / "web.yaml").write_text("#cloud-config\n")
    assert "is a private key" in refused(plasma, "create ticker web --ssh-key", str(tmp_path / "id"))
    ok(plasma, "create ticker web --stopped --ssh-key", str(tmp_path / "id.pub"))
    first, _ = seen_by_the_guest()
    ok(plasma, "set web --cloud-init", str(tmp_path / "web.yaml"))
    second, _ = seen_by_the_guest()
    assert first["public-keys"] == second["public-keys"] == [KEY]
    assert first["instance-id"] == second["instance-id"]
    ok(plasma, "set web --repeat-first-boot --ssh-key", KEY.replace("ann", "bob"))
    third, user_data = seen_by_the_guest()
    assert third["instance-id"] != second["instance-id"]
    assert (third["public-keys"], user_data) == ([KEY.replace("ann", "bob")], b"#cloud-config\n")


def test_devices_are_added_changed_and_removed_through_the_api(upgraded: RunningPlane, api: Api) -> None:
    old_style = {"image": "ticker", "running": False}
    assert (
        api.curl("PUT", "/v1/vms/db", {**old_style, "tags": ["prod"], "disks": {"a": {"size_bytes": 1 << 20}}}).status
        == 200
    )
    assert api.curl("PUT", "/v1/vms/db/disks/b", {"size_bytes": 1 << 20, "attached": False}).status == 200
    assert api.curl("PUT", "/v1/vms/db/disks/root", {"size_bytes": 1 << 30}).status == 200
    assert api.curl("PUT", "/v1/vms/db/nics/nic2", {"network": "lan"}).status == 200
    spec = api.curl("PUT", "/v1/vms/db/cdrom", {"image": "ticker"}).body["spec"]
    assert api.curl("PUT", "/v1/vms/db", old_style).body["spec"] == spec, "a program for 0.2.0 changes none of this"
    assert api.curl("PUT", "/v1/vms/db", spec).body["spec"] == spec
    assert [nic["name"] for nic in api.curl("GET", "/v1/vms/db/nics").body] == ["nic2"]
    assert [len(api.curl("GET", f"/v1/vms?tag={tag}").body) for tag in ("prod", "test")] == [1, 0]
    assert api.curl("PUT", "/v1/vms/db/disks/root", {"size_bytes": 1 << 20}).status in (400, 422)
    paths = ("disks/a", "disks/b", "disks/b", "nics/nic2", "cdrom")
    assert [api.curl("DELETE", f"/v1/vms/db/{path}").status for path in paths] == [409, 200, 404, 200, 200]
    assert [disk["name"] for disk in api.curl("GET", "/v1/vms/db/disks").body] == ["root", "a"]


def test_a_windows_guest_needs_version_4_on_all_hosts_and_gets_its_defaults(upgraded: RunningPlane, plasma: Plasma):
    launch = "create ticker win --guest-type windows --no-wait"
    assert "needs hardware version 4" in plasma("vm", *launch.split()).output
    for host in upgraded.do(lambda it: read_inventory(it.client)).hosts.values():
        changes = {"hardware": 4, "features": ("devices", "uefi-secure", "tpm"), "memory_mib": 8192}
        put(upgraded, records.HOSTS + host.name, encode_record(msgspec.structs.replace(host.record, **changes)))
    ok(plasma, launch)
    spec = spec_of(upgraded, "win")
    assert (spec.hardware, spec.devices.firmware, spec.devices.tpm, spec.memory_mib) == (4, "uefi-secure", True, 4096)
    assert "needs hardware version 4" in plasma("vm", "set", "win", "--hardware", "3").output
    assert "only Windows guests" in plasma("vm", "create", "ticker", "web", "--driver-cdrom", "ticker").output
