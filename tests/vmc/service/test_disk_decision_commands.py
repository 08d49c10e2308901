"""`plasma pool end-roll-call` and `cancel-rollback` change only the disks that they name, and only with consent."""

import pytest

from plasmacloud.base.errors import ExitCode
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.records import VmSpec, decode_record, encode_record
from plasmacloud.vmc.model.storage_records import Copies, DiskServer, Export


@pytest.fixture
def add_disk(plasma):
    """Return a function that adds a VM, and itself returns a function that reads the record of the VM's disk."""

    def put(key, record):
        plasma.ok("kv", "put", key, encode_record(record).decode())

    def add(name, server="s1", *, rollback_fails=False, **fields):
        spec = VmSpec(name=name, uuid=f"{name[0]}" * 8, image="ticker")
        copies = Copies(vm=name, uuid=spec.uuid, pool="default", epoch=1, server=server, **fields)
        put(records.VMS + name, spec)
        put(records.COPIES + spec.disk, copies)
        put(
            records.EXPORTS + name,
            Export(uuid=spec.uuid, generation=1, name="", address="", rollback_fails=rollback_fails),
        )
        return lambda: decode_record(
            plasma.ok("kv", "get", records.COPIES + spec.disk, "--print-value-only").encode(), Copies
        )

    put(f"{records.SERVERS}default/s1", DiskServer(name="s1", pool="default", address="127.0.0.1:1"))
    return add


def test_one_command_ends_the_roll_call_of_every_disk_that_waits_only_for_the_lost_server(plasma, add_disk):
    disks = [
        add_disk("a", awaited=("s2",)),
        add_disk("b@shop", awaited=("s2",)),
        add_disk("c", awaited=("s2", "s3")),
        add_disk("d", "s2", awaited=("s2",), holders=("s1", "s2")),
    ]
    assert "newer data of a, b@shop, d" in plasma.fails("pool", "end-roll-call", "s2")
    assert "the disks wait for s2, s3" in plasma.fails("pool", "end-roll-call", "s9", "--accept-data-loss")
    assert all(read().awaited for read in disks)

    result = plasma("pool", "end-roll-call", "s2", "--accept-data-loss")
    assert (result.exit_code, "d still waits" in result.stderr) == (ExitCode.INCOMPLETE, True)
    assert [(read().server, read().awaited) for read in disks] == [
        ("s1", ()),
        ("s1", ()),
        ("s1", ("s2", "s3")),
        ("s2", ("s2",)),
    ]


def test_only_a_failing_rollback_is_cancelled(plasma, add_disk):
    rollback = f"1:{'0' * 16}"
    failing, working = add_disk("e", restoring=rollback, rollback_fails=True), add_disk("f", restoring=rollback)
    add_disk("g")
    assert "partly rolled back" in plasma.fails("pool", "cancel-rollback", "e")
    assert "nothing was changed" in plasma.fails("pool", "cancel-rollback", "f", "--accept-data-loss")
    assert "no rollback of g" in plasma.fails("pool", "cancel-rollback", "g", "--accept-data-loss")
    assert (failing().restoring, working().restoring) == (rollback, rollback)
    plasma.ok("pool", "cancel-rollback", "e", "--accept-data-loss")
    assert not failing().restoring
