"""Cloud-init data is read from files, validated, and stored with its VM."""

import json
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from running_plane import Plasma, RunningPlane

from plasmacloud.base.errors import ConfigError, ExitCode
from plasmacloud.cli.common.cloud.interface import Cloud
from plasmacloud.cli.common.cloud.transport import ApiRefused
from plasmacloud.vmc.model.cloud_init import MAX_BYTES, digest, files_of, read_seed
from plasmacloud.vmc.model.records import SEEDS, CloudInit, decode_record
from plasmacloud.vmc.model.user_data import seed_warnings

USER_DATA = "#cloud-config\npackages: [nginx]\n"


def test_a_file_supplies_user_data_and_a_directory_supplies_all_seed_files(tmp_path: Path) -> None:
    file = tmp_path / "user-data"
    file.write_text(USER_DATA)
    alone = read_seed(file)
    assert alone == read_seed(tmp_path) == CloudInit(user_data=USER_DATA)
    assert files_of(alone, "web1", "u-1") == {
        "user-data": USER_DATA.encode(),
        "meta-data": b"instance-id: u-1\nlocal-hostname: web1\n",
    }
    (tmp_path / "meta-data").write_text("instance-id: mine\n")
    (tmp_path / "network-config").write_text("version: 2\n")
    whole = read_seed(tmp_path)
    assert files_of(whole, "web1", "u-1") == {
        "user-data": USER_DATA.encode(),
        "meta-data": b"instance-id: mine\n",
        "network-config": b"version: 2\n",
    }
    assert digest(whole) != digest(alone)


def test_oversized_or_non_utf_8_cloud_init_data_is_refused(tmp_path: Path) -> None:
    file = tmp_path / "large"
    file.write_bytes(b"#" * MAX_BYTES)
    assert len(read_seed(file).user_data) == MAX_BYTES
    file.write_bytes(b"#" * (MAX_BYTES + 1))
    with pytest.raises(ConfigError, match=r"cloud-init data is limited to 64 KiB, but .*/large is larger"):
        read_seed(file)
    with pytest.raises(ConfigError, match="has no user-data file"):
        read_seed(tmp_path)
    (tmp_path / "user-data").write_text(USER_DATA)
    (tmp_path / "network-config").write_bytes(b"#" * MAX_BYTES)
    with pytest.raises(ConfigError, match="limited to 64 KiB, but the total of its files is larger"):
        read_seed(tmp_path)
    file.write_bytes(b"\xfe\xfe")
    with pytest.raises(ConfigError, match="is not text in UTF-8"):
        read_seed(file)


def test_cloud_init_data_is_stored_and_deleted_with_its_vm(plane: RunningPlane, plasma: Plasma, tmp_path: Path) -> None:
    file = tmp_path / "web.yaml"
    file.write_text(USER_DATA)
    launched = plasma("vm", "create", "ticker", "web1", "--cloud-init", str(file), "--network", "user")
    assert launched.exit_code == ExitCode.OK, launched.output
    stored = plane.do(lambda plane: plane.client.get(SEEDS + "web1")).first
    assert stored is not None
    assert decode_record(stored.value, CloudInit).user_data == USER_DATA
    shown = json.loads(plasma("vm", "show", "web1", "-o", "json").stdout)
    assert (shown["cloud_init"], shown["network"]) == (True, "user")
    plasma("vm", "delete", "web1", "--force", "--purge")
    assert plane.do(lambda plane: plane.client.get(SEEDS + "web1")).first is None


def test_a_cloud_init_path_is_relative_to_the_spec_file(plane: RunningPlane, plasma: Plasma, tmp_path: Path) -> None:
    (tmp_path / "web.yaml").write_text(USER_DATA)
    file = tmp_path / "shop.toml"
    file.write_text('[vm.web1]\nimage = "ticker"\nnetwork = "user"\ncloud-init = "web.yaml"\n')
    assert plasma("vm", "apply", str(file)).stdout == "web1: launched\n"
    assert plasma("vm", "apply", str(file)).stdout == "web1: is as described\n"
    (tmp_path / "web.yaml").write_text(USER_DATA + "# more\n")
    assert plasma("vm", "apply", str(file)).stdout.startswith("web1: changed")
    (tmp_path / "web.yaml").unlink()
    missing = plasma("vm", "apply", str(file))
    assert missing.exit_code == ExitCode.CONFIG
    assert f"{file}: web1: cloud-init: cannot read {tmp_path}/web.yaml: No such file" in missing.stderr


@pytest.mark.parametrize(
    ("text", "is_ignored"),
    [
        ("---\nusers: []\n", True),
        ("# Web servers\n#cloud-config\n", True),
        ("\ufeff\n#cloud-config\n---\n", False),
        ("## template: jinja\n#cloud-config\n", False),
        ("MIME-Version: 1.0\n\n#cloud-config\n", False),
        ("packages: [nginx]\n", True),
        ("# cloud-config\npackages: [nginx]\n", True),
        ("#cloud-config\npackages:\n\t- nginx\n", True),
        ("#cloud-config\npackages:\xa0[nginx]\n", True),
        ("#cloud-config\npackages\xa0: [nginx]\n", True),
        ("#cloud-config\n- nginx\n", True),
        ("#cloud-config\r\npackages: [nginx]\r\n", False),
        ("#!/bin/sh\n\ttrue: [\n", False),
        ("", False),
        ('{"ignition": {}}', False),
    ],
)
def test_user_data_that_cloud_init_ignores_causes_a_warning(text, is_ignored):
    assert any(seed_warnings(CloudInit(user_data=text), "web")) == is_ignored


def test_the_guest_gets_user_data_without_a_byte_order_mark():
    assert files_of(CloudInit(user_data="\ufeff#cloud-config\n"), "web", "id")["user-data"] == b"#cloud-config\n"


@pytest.mark.parametrize(
    ("config", "user", "cancels"),
    [
        ("users: [{name: ann}]", "", True),
        ("users: []", "", True),
        ("users: [default, {name: ann}]", "", False),
        ("users: ann, default", "", False),
        ("users: [{name: ann}]", "bob", False),
        ("allow_public_ssh_keys: false", "", True),
        ("disable_root: true", "root", True),
        ("disable_root: true", "bob", False),
    ],
)
def test_user_data_that_cancels_a_key_causes_a_warning(config, user, cancels):
    seed = CloudInit(user_data=f"#cloud-config\n{config}\n", ssh_keys=("key",), user=user)
    assert any(seed_warnings(seed, "web")) == cancels


def test_a_spec_file_drops_no_stored_cloud_init_data_that_it_omits(plane, plasma, tmp_path, monkeypatch):
    def apply(setting, *flags):
        (file := tmp_path / "shop.toml").write_text(f'[vm.web1]\nimage = "ticker"\nrunning = false\n{setting}\n')
        return plasma("vm", "apply", str(file), *flags)

    def stored():
        return decode_record(plane.do(lambda plane: plane.client.get(SEEDS + "web1")).first.value, CloudInit)

    (tmp_path / "web.yaml").write_text(USER_DATA)
    old, new = ("ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAI" + letter * 43 for letter in "AB")
    for key in (old, new):
        assert apply(f'ssh-keys = ["{key}"]').exit_code == ExitCode.OK
    refused = apply('cloud-init = "web.yaml"')
    assert (refused.exit_code, "omits: ssh-keys of web1" in refused.stderr) == (ExitCode.NOT_EXECUTED, True)
    assert stored() == CloudInit(user_data="", ssh_keys=(new,))
    assert apply('cloud-init = "web.yaml"', "--yes").exit_code == ExitCode.OK
    assert "omits: cloud-init of web1" in apply(f'ssh-keys = ["{new}"]').stderr
    monkeypatch.setattr(Cloud, "cloud_init", AsyncMock(side_effect=ApiRefused("forbidden", "forbidden", None)))
    assert "omits: cloud-init, guest-user, guest-password of web1" in apply(f'ssh-keys = ["{new}"]').stderr
    assert stored() == CloudInit(user_data=USER_DATA)
