"""Keys and passwords reach a guest without another first boot, and a new VM gets the defaults of its image."""

import getpass
import subprocess

import pytest
from virtual_cloud import VirtualCloud

from plasmacloud.base.errors import PlasmaError
from plasmacloud.vmc.model.cloud_init import describe_key, stored_seed
from plasmacloud.vmc.model.image_catalog import IMAGES, CatalogEntry, next_entry
from plasmacloud.vmc.model.login_script import STILL_BOOTING, login_script
from plasmacloud.vmc.model.records import POOLS, CloudInit, LoginChanges
from plasmacloud.vmc.model.spec import WantedVm
from plasmacloud.vmc.model.storage_records import PoolRecord
from plasmacloud.vmc.model.vendor_data import vendor_data_of
from plasmacloud.vmc.service import apply, vms
from plasmacloud.vmc.service.spec_file import read_descriptions
from support.virtual_time import in_virtual_time

PREFIX = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAI" + "A" * 42
ANN, BOB, OWN = f"{PREFIX}A ann", f"{PREFIX}B bob's $(laptop) \\n", f"{PREFIX}C own"
HASH = "$6$salt$hash"


async def change(cloud, **patch):
    """Return whether the first boot is repeated, after checking that the user is told so."""
    before, warnings = cloud.spec, []
    repeats = (await vms.change(cloud, "web", warn=warnings.append, **patch)).instance_id != before.instance_id
    assert repeats == any("will repeat the first boot" in each for each in warnings)
    return repeats


@pytest.mark.parametrize(
    ("patch", "repeats", "keys", "removed"),
    [
        ({"add_ssh_keys": (BOB, ANN)}, False, (ANN, BOB), 0),
        ({"ssh_keys": (BOB,)}, False, (BOB,), 1),
        *(({"remove_ssh_keys": (it,)}, False, (), 1) for it in ("ann", ANN, describe_key(ANN).fingerprint)),
        ({"guest_password": HASH}, False, (ANN,), 0),
        ({"guest_user": "root", "repeat_first_boot": True}, True, (ANN,), 0),
        ({"user_data": "#cloud-config\n", "repeat_first_boot": True}, True, (ANN,), 0),
        ({"repeat_first_boot": True}, True, (ANN,), 0),
    ],
)
@in_virtual_time
async def test_a_login_changes_without_a_first_boot(patch, repeats, keys, removed):
    await change(cloud := VirtualCloud(), ssh_keys=(ANN,))
    assert await change(cloud, **patch) == repeats
    seed = await stored_seed(cloud, cloud.spec)
    assert (seed.ssh_keys or (), len((cloud.spec.login or LoginChanges()).removed_keys)) == (keys, removed)
    assert (b"plasma-login" in vendor_data_of(cloud.spec, seed)) != repeats
    assert (b"disable_root" in vendor_data_of(cloud.spec, seed)) == ("guest_user" in patch)


@pytest.mark.parametrize(
    "patch", [{"user_data": "mkfs # a comment"}, {"cloud_init": CloudInit(user_data="")}, {"dns": ("192.0.2.53",)}]
)
@in_virtual_time
async def test_new_files_and_network_settings_keep_the_instance_id(patch):
    await change(cloud := VirtualCloud(), user_data="mkfs", network="user")
    assert not await change(cloud, **patch)


OWN_ID = CloudInit(user_data="mkfs", meta_data="instance-id: one\n")


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ({"user_data": "mkfs"}, {"guest_user": "ann"}),
        ({"user_data": "#cloud-config\nvendor_data: {enabled: false}\n"}, {"add_ssh_keys": (ANN,)}),
        ({"user_data": "mkfs"}, {"cloud_init": CloudInit(user_data="mkfs", meta_data="region: eu\n")}),
        ({"cloud_init": OWN_ID}, {"cloud_init": CloudInit(user_data="mkfs")}),
        ({"cloud_init": OWN_ID}, {"cloud_init": CloudInit(user_data="mkfs", meta_data="instance-id: two\n")}),
    ],
)
@in_virtual_time
async def test_a_change_that_needs_or_causes_a_first_boot_is_refused_unless_that_is_requested(first, second):
    await change(cloud := VirtualCloud(), **first)
    with pytest.raises(PlasmaError, match=r"user data (would run )?again"):
        await change(cloud, **second)
    assert await change(cloud, **second, repeat_first_boot=True)


@in_virtual_time
async def test_a_first_boot_that_the_meta_data_prevents_is_refused():
    await change(cloud := VirtualCloud(), cloud_init=OWN_ID)
    with pytest.raises(PlasmaError, match="sets its instance ID"):
        await change(cloud, repeat_first_boot=True)


@pytest.mark.parametrize("left", [[OWN], []])
@in_virtual_time
async def test_a_key_that_leaves_a_spec_file_leaves_the_guest(left):
    await change(cloud := VirtualCloud(), ssh_keys=(ANN, *left))
    described = read_descriptions(f'[vm.web]\nimage = "ticker"\nssh-keys = {left}\n', "vms.toml")
    (step,) = apply.plan(described, await vms.read_inventory(cloud))
    await vms.change(cloud, "web", cloud_init=step.wanted.cloud_init)
    assert "cloud_init" in step.changes
    assert (cloud.spec.login.removed_keys, cloud.spec.instance_id) == ((describe_key(ANN).fingerprint,), "")


@in_virtual_time
async def test_a_comment_must_name_exactly_one_key():
    await change(cloud := VirtualCloud(), ssh_keys=(ANN, OWN.replace("own", "ann")))
    for comment in ("ann", "nobody"):
        with pytest.raises(PlasmaError, match="this comment"):
            await change(cloud, remove_ssh_keys=(comment,))


@in_virtual_time
async def test_an_unchanged_password_is_set_again_only_on_request():
    await change(cloud := VirtualCloud(), guest_password=HASH)
    for reapply in (False, True):
        await change(cloud, guest_password=HASH, reapply_guest_password=reapply)
        assert bool(cloud.spec.login and cloud.spec.login.password_serial) == reapply


@in_virtual_time
async def test_a_new_vm_is_checked_against_its_image_and_only_a_new_image_gives_it_a_seed():
    cloud, warnings = VirtualCloud(), []
    sizes = {"image_bytes": {"new": 8 << 20}, "default_memory_mib": {"new": 1024}}
    cloud.write(POOLS + "default", PoolRecord(name="default", address="", images=("old", "new"), **sizes))
    cloud.write(IMAGES + "default/old", CatalogEntry(version="1"))
    cloud.write(IMAGES + "default/new", next_entry(CatalogEntry(version="1", cloud_init=True), "restored", "new.raw"))
    assert [bool((await vms.launch(cloud, it, it, dry_run=True)).cloud_init) for it in ("old", "new")] == [False, True]
    with pytest.raises(PlasmaError, match="smaller than its image"):
        await vms.launch(cloud, "new", "small", disk_bytes=4 << 20)
    await apply.check(cloud, apply.plan({"a": WantedVm(image="new")}, await vms.read_inventory(cloud)), warnings.append)
    assert "only 64MiB" in warnings[0]


def test_the_script_applies_each_change_once_and_keeps_other_keys(tmp_path):
    def run(keys, *, at_boot=True, **changes):
        seed = CloudInit(user_data="", user=getpass.getuser(), ssh_keys=keys, password_hash=HASH)
        script = login_script(seed, LoginChanges(**changes), at_boot=at_boot).replace("/var/lib/cloud", ".")
        guest = "getent() { echo :::::.; }; chown() { :; }; chpasswd() { cat >>passwords; }\n"
        return subprocess.run(["sh"], input=guest + script, text=True, cwd=tmp_path, timeout=60).returncode

    (tmp_path / "data").mkdir()
    (tmp_path / ".ssh").mkdir()
    (file := tmp_path / ".ssh/authorized_keys").write_text(f'# note\nfrom="10.*" {ANN}\n{OWN}')
    assert run((ANN, BOB), serial=1, password_serial=1, at_boot=False) == STILL_BOOTING
    assert run((ANN, BOB), serial=1, password_serial=1) == 0
    assert run((BOB,), serial=2, password_serial=1, removed_keys=(describe_key(ANN).fingerprint,)) == 0
    assert run((ANN, BOB), serial=1, password_serial=1) == 0
    assert file.read_text().splitlines() == ["# note", OWN, BOB]
    assert (tmp_path / "passwords").read_text() == f"{getpass.getuser()}:{HASH}\n"
