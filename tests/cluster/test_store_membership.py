"""The automatic choice of store members, and the commands that change a machine's store role."""

import random
import tomllib

import pytest
from msgspec.structs import replace

from plasmacloud.cluster import records
from plasmacloud.cluster.machine_file import with_tables
from plasmacloud.cluster.membership.assignments import assign
from plasmacloud.cluster.membership.policy import START_NS, Change, Membership, next_change
from plasmacloud.cluster.records import MachineRecord, Seat, StoreAssignment
from plasmacloud.sandbox.cloud.plan import roles
from support.cloud import Cloud, cloud_timeout
from support.memory_store import MemoryClient, asynchronous


class Model:
    """Machines n0, n1, … in the given zones, of which the first ``members`` have joined with the store role."""

    def __init__(self, zones, members=3):
        self.machines, self.zones, self.voters, self.learners = {}, {}, [], []
        self.down, self.broken, self.now_ns = set(), set(), START_NS
        for number, zone in enumerate(zones):
            self.join(f"n{number}", zone.strip(), store=number < members)

    def join(self, name, zone, *, store=False):
        self.machines[name] = MachineRecord(name=name, address="", key="", roles=("store",) * store)
        self.zones[name] = zone
        self.voters += [name] * store

    def leave(self, name):
        del self.machines[name]
        self.voters.remove(name)

    def assign(self, name, seat):
        changes = {"roles": ("store",) * seat.is_member, "store": StoreAssignment(seat, self.now_ns)}
        self.machines[name] = replace(self.machines[name], **changes)

    def decide(self):
        self.now_ns += START_NS // 4
        now = Membership(self.machines, self.zones, self.voters, self.learners)
        if change := next_change(now, self.machines.keys() - self.down, self.now_ns):
            self.assign(*change)
        return change

    def advance(self, name):
        """Let a machine take one step of its assignment."""
        machine = self.machines[name]
        if machine.store is None or machine.store.done or name in self.down:
            return
        if machine.seat.is_member == (name in self.voters):
            self.machines[name] = replace(machine, store=replace(machine.store, done=True))
        elif name in self.voters:
            self.voters.remove(name)
        elif name in self.learners:
            self.voters.append(self.learners.pop())
        elif name not in self.broken:
            self.learners.append(name)

    def settle(self):
        for _ in range(40):
            self.decide()
            for name in self.machines:
                self.advance(name)
        assert self.decide() is None
        return "".join(sorted(self.zones[name] for name in self.voters))


@pytest.mark.parametrize(
    ("zones", "members", "expected"),
    [
        ("abcabc", 3, "abc"),
        ("abcaaab", 3, "aabbc"),
        ("abwaabb", 3, "aabbw"),
        ("abcde" * 10, 3, "abcde"),
        ("aaa", 1, "a"),
        ("abcabc", 5, "aabbc"),
        ("abcabc", 4, "aabc"),
    ],
)
def test_the_store_grows_to_five_from_seven_machines_across_zones(zones, members, expected):
    assert Model(zones, members).settle() == expected


def test_a_member_is_replaced_only_after_its_removal_and_the_substitute_yields_to_a_new_machine():
    model = Model("abcac")
    model.down = {"n2"}
    assert model.decide() is None
    model.leave("n2")
    assert model.settle() == "abc"
    model.join("new", "c", store=True)
    model.down = {"n1"}
    assert model.settle() == "abcc"
    model.down = set()
    model.settle()
    assert model.voters == ["n0", "n1", "new"]


def test_excluded_silent_and_failing_machines_are_passed_over():
    model = Model("      ", 2)
    model.assign("n2", Seat.REMOVED)
    model.down, model.broken = {"n3"}, {"n4"}
    model.settle()
    assert model.voters == ["n0", "n1", "n5"]


@pytest.mark.parametrize("seed", range(10))
def test_fifty_machines_that_join_rack_by_rack_converge_despite_interruptions(seed):
    rng, model = random.Random(seed), Model("a", 1)
    for number in range(1, 50):
        model.join(f"n{number}", "abcde"[number // 10])
        for _ in range(4):
            before, model.down = len(model.voters), {name for name in model.machines if rng.random() < 0.1}
            model.decide()
            for name in model.machines:
                if rng.random() < 0.7:
                    model.advance(name)
            assert len(model.learners) <= 1
            assert min(before, 5) <= len(model.voters) <= 6
            assert "n0" in model.voters
    model.down = set()
    assert model.settle() == "abcde"
    model.leave(rng.choice(model.voters))
    assert model.settle() == "abcde"


@asynchronous
async def test_only_one_of_two_decisions_from_the_same_state_is_recorded():
    client = MemoryClient()
    for name, machine in Model("ab", 0).machines.items():
        revision = (await client.put(records.MACHINES + name, records.encode(machine))).header.revision
    assert [await assign(client, Change(name, Seat.CHOSEN), revision) for name in ("n0", "n1")] == [True, False]


@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_editing_roles_keeps_the_other_settings_and_the_comments(newline):
    text = 'name = "n1"\n[ store ]\njoin = [\n  "[::1]:2379",\n]\n# NAS\n[backup]\nto = "/nas"'.replace("\n", newline)
    without = with_tables(text, add={}, remove="store")
    assert tomllib.loads(without) == {"name": "n1", "backup": {"to": "/nas"}}
    again = with_tables(without, add={"store": {"join": ["[::1]:2379"]}, "backup": {}})
    assert (tomllib.loads(again), "# NAS" in again) == (tomllib.loads(text), True)
    for other in ("store = {}\n[host]", "store.a = 1\nstore.b = 2\n[host]", "[host]\n[store]\n# a note"):
        assert tomllib.loads(with_tables(other, add={"cluster": {}}, remove="store")) == {"host": {}, "cluster": {}}


@pytest.mark.extended
@cloud_timeout
def test_the_store_role_moves_by_command_with_the_ca_key_and_automatically_without_it(tmp_path):
    with Cloud(
        tmp_path, {"n1": roles(store={"quota-backend-bytes": "9GiB"}), "n2": roles("cluster"), "n3": roles("cluster")}
    ) as cloud:

        def holdings(name):
            machine = cloud.machines[name]
            return (machine.directory / "store").exists(), (machine.pki / "ca.key").exists()

        cloud.start()
        plasma, store = cloud.on("n1"), ("cluster", "store")
        cloud.wait_until(lambda: not plasma.json("cluster", "level")["lagging"], "all machines report")
        assert "only running machine with the CA key" in plasma(*store, "remove", "n1").output
        assert "did not get the CA key" in cloud.on("n2")(*store, "add", "n2").output
        assert holdings("n2") == (True, False)
        plasma.ok(*store, "add", "n2")
        assert (holdings("n2"), holdings("n3")) == ((True, True), (False, False))

        plasma.ok(*store, "set", "--automatic")
        cloud.wait_until(lambda: '"done":true' in plasma("kv", "get", records.MACHINES + "n3").stdout, "n3 votes")
        assert plasma.json(*store, "show")["members"] == ["n1", "n2", "n3"]
        assert str(9 << 30) in cloud.machines["n3"].config.read_text()
        assert holdings("n3") == (True, False)
        cloud.wait_until(lambda: plasma.json(*store, "show")["ca_key"] == ["n1", "n2"], "n2 reports its key")
        assert "could not survive" in plasma(*store, "remove", "n1").output
        plasma.ok(*store, "remove", "n1", "--force")
        assert holdings("n1") == (False, False)
        cloud.on("n2").ok(*store, "add", "n1")
        assert holdings("n1") == (True, True)
