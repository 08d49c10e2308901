"""How descriptions of devices become a spec, which changes reach a running guest, and when a guest counts as hung."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from plasmacloud.base.errors import ConfigError
from plasmacloud.vmc.host.agent.reconcile import startable_devices
from plasmacloud.vmc.model.configuration import configuration_of, configure
from plasmacloud.vmc.model.devices import Devices, Disk, hot_plugged
from plasmacloud.vmc.model.health_check import HealthCheck, HealthTracker, parse_check
from plasmacloud.vmc.model.network_names import lacking_for
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.settings import Configuration, WantedDisk, WantedNic
from plasmacloud.vmc.model.storage_records import Export

MIB = 1 << 20
SPEC = VmSpec(name="db", uuid="0b4ba9f0-8bd9-4ed8-a1ba-0d7a27dfb7a5", image="debian", hardware=3, network="user")
DISK = WantedDisk(size_bytes=8 * MIB)

disks = st.dictionaries(
    st.sampled_from("abcd"),
    st.builds(WantedDisk, size_bytes=st.just(MIB), bus=st.sampled_from(["virtio", "sata"]), attached=st.booleans()),
)


@given(st.lists(st.builds(Configuration, disks=disks, cdrom=st.sampled_from([None, "", "one", "two"])), max_size=6))
def test_no_description_deletes_a_disk_or_moves_one_that_stays(steps: list[Configuration]) -> None:
    spec = SPEC
    for step in steps:
        before, spec = spec, configure(spec, step)
        assert set(configuration_of(before).disks or ()) <= set(configuration_of(spec).disks or ())
        assert len({(disk.bus, disk.slot) for disk in spec.devices.disks}) == len(spec.devices.disks)
        buses = {(disk.volume, disk.bus) for disk in spec.devices.disks}
        assert {disk for disk in before.devices.disks if (disk.volume, disk.bus) in buses} <= set(spec.devices.disks)
        assert (
            configure(spec, step) == configure(spec, configuration_of(spec)) == configure(spec, Configuration()) == spec
        )


@pytest.mark.parametrize(
    ("wanted", "message"),
    [
        (Configuration(disks={"data": WantedDisk(size_bytes=MIB)}), "cannot shrink from 8"),
        (Configuration(disks={"data": WantedDisk(image="other")}), "image of the disk data cannot be changed"),
        (Configuration(disks={"new": WantedDisk()}), "needs a size"),
        (Configuration(disks={"tpm-state": DISK}), "is reserved"),
        (Configuration(disks={"a,drive=x": DISK}), "not a valid disk name"),
        (Configuration(disks={name: WantedDisk(size_bytes=MIB, bus="sata") for name in "abcde"}), "at most 4"),
        (Configuration(boot=("root", "floppy")), "must name attached drives"),
        (Configuration(mac="01:00:5e:00:00:01"), "not a unicast MAC"),
        (Configuration(vlan=20), "a VLAN tag needs a bridge"),
        (Configuration(nics={"nic9": WantedNic(network="lan")}), "not a valid NIC name"),
        (Configuration(nics={"nic1": WantedNic(network="lan", mac="52:54:00:0B:4B:A9")}), "the same MAC"),
        (Configuration(tags=("two words",)), "not a valid tag"),
        (Configuration(health_check="ping"), "not a valid health check"),
        (Configuration(health_check="tcp:22"), "cannot reach a TCP port"),
    ],
)
def test_bad_settings_are_refused(wanted: Configuration, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        configure(configure(SPEC, Configuration(disks={"data": DISK})), wanted)


def test_a_disk_from_an_image_cannot_shrink_below_its_real_size() -> None:
    spec = configure(SPEC, Configuration(disks={"data": WantedDisk(image="old")}))
    with pytest.raises(ConfigError, match="cannot shrink"):
        configure(spec, Configuration(disks={"data": DISK}), {"data": 9 * MIB})


def test_an_ejected_cd_stays_in_the_spec_until_the_pool_has_deleted_it() -> None:
    spec = configure(SPEC, Configuration(cdrom="installer"))
    ejected = configure(spec, Configuration(cdrom=""), {spec.devices.cdrom: MIB})
    assert [volume.deleted for volume in configure(ejected, Configuration(), {spec.devices.cdrom: MIB}).volumes] == [
        True
    ]
    assert configure(ejected, Configuration(), {}).volumes == ()


def test_hot_plug_waits_for_the_volume_and_leaves_sata_and_firmware_alone() -> None:
    old, sata = Disk(volume="old", slot=1), Disk(volume="sata", bus="sata", slot=1)
    new, late = Disk(volume="new", slot=1), Disk(volume="late", slot=2)
    wanted = Devices(disks=(new, late), cdrom="cd-1", firmware="uefi")
    assert hot_plugged(Devices(disks=(sata, old)), wanted, ["new"]) == Devices(disks=(sata, new))


def test_a_guest_starts_without_a_disk_only_if_that_has_never_existed() -> None:
    devices = Devices(disks=(Disk(volume="data", slot=1),))
    waiting = Export(uuid="u", generation=1, name="e", volumes={"": MIB})
    failed = msgspec.structs.replace(waiting, volume_problem="no space")
    assert startable_devices(devices, waiting, []) is None
    assert startable_devices(devices, failed, ["data"]) is None
    assert startable_devices(devices, failed, []) == Devices()
    assert startable_devices(Devices(tpm=True), failed, []) is None


def test_missing_host_features_and_bridges_are_named() -> None:
    devices = configure(SPEC, Configuration(tpm=True, nics={"nic1": WantedNic(network="bridge:br1")})).devices
    assert lacking_for(devices, [], ["br1"], tunnels=True) == "does not provide tpm"
    assert lacking_for(devices, ["tpm"], ["br0"], tunnels=True) == "has no bridge br1"
    assert lacking_for(devices, ["tpm"], ["br1"], tunnels=False) == ""


def test_health_checks_are_parsed_and_invalid_ones_refused() -> None:
    assert parse_check("agent") == HealthCheck()
    assert parse_check("tcp:[2001:db8::1]:22,timeout=2m") == HealthCheck("2001:db8::1", 22, 120)
    for bad in ("tcp:0", "tcp:", "tcp:name:22", "tcp:127.0.0.1:22", "agent,timeout=1s"):
        with pytest.raises(ConfigError):
            parse_check(bad)


def test_a_guest_has_hung_only_after_passing_once_and_failing_for_the_whole_timeout() -> None:
    tracker = HealthTracker()
    tracker.observe(0, passed=False)
    assert (tracker.health, tracker.has_hung(1000, 60)) == ("starting", False)
    tracker.observe(1000, passed=True)
    tracker.observe(1005, passed=False)
    assert tracker.health == "healthy", "one lost answer means nothing"
    tracker.observe(1010, passed=False)
    assert (tracker.health, tracker.has_hung(1064, 60), tracker.has_hung(1065, 60)) == ("unhealthy", False, True)
    tracker.excuse()
    tracker.observe(1065, passed=False)
    assert (tracker.has_hung(1124, 60), tracker.has_hung(1125, 60)) == (False, True)
