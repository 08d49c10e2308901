"""If the answer is "may die", then killing that machine loses no data, and every protected VM comes back."""

import itertools

import msgspec
import pytest
from hypothesis import event, given, settings
from hypothesis import strategies as st
from stories import Story

from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.failover_settings import SUSPENSION_KEY, Suspension
from plasmacloud.vmc.model.storage_records import Copies, DiskServer, ResyncProgress, disk_name
from plasmacloud.vmc.service.store_health import Member, StoreHealth
from plasmacloud.vmc.service.what_if import outlook
from plasmacloud.vmc.storage.shared.images.provisioning import list_images

HOSTS = ("h1", "h2", "h3", "h4")
MACHINES = (*HOSTS, "nas")


def serve(story, name, **fields):
    server = DiskServer(**{"name": name, "pool": "default", "address": ""} | fields)
    story.cluster.put(f"{records.SERVERS}default/{name}", server)


def store_disk(story, vm, complete, joining=""):
    uuid = story.cluster.vm(vm).spec.uuid
    first = {"replica": complete[1], "in_sync": True, "newcomer": joining} if complete[1:] else {"replica": joining}
    copies = Copies(vm=vm, uuid=uuid, pool="default", epoch=1, server=complete[0], others=tuple(complete[2:]), **first)
    story.cluster.put(records.COPIES + disk_name(vm, uuid), copies)


def what_if(story, machine):
    now = story.snapshot()
    return outlook(now.inventory, [machine], now.store, now.disks)


@settings(max_examples=300, deadline=None)
@given(st.data())
def test_a_machine_that_may_die_takes_no_data_and_no_protected_vm_with_it(data):
    rarely, machine = st.sampled_from([False] * 5 + [True]), st.sampled_from(MACHINES)
    # The ground truth, of which the records show only names and addresses.
    voters = [(data.draw(machine), not data.draw(rarely)) for _ in range(data.draw(st.sampled_from([1, 2, 3, 5, 5])))]
    servers = {name: data.draw(machine) for name in "abcd"}
    offline, failing = ({name for name in servers if data.draw(rarely)} for _ in range(2))
    with_image = {name for name in servers if not data.draw(rarely)}

    def ip(where):
        return f"10.0.0.{MACHINES.index(where) + 1}"

    members = tuple(Member(f"n{at}", up, f"http://{ip(where)}:2379") for at, (where, up) in enumerate(voters))
    story = Story(len(HOSTS), health=StoreHealth(members=members, leader="n0"))
    cluster = story.cluster
    for name, host in story.snapshot().inventory.hosts.items():
        cluster.put(records.HOSTS + name, msgspec.structs.replace(host.record, console=f"{ip(name)}:1"))
    for name in servers.keys() - offline:
        host = servers[name] if servers[name] in HOSTS and data.draw(st.booleans()) else ""
        images, problem = ("ticker", "os")[: 1 + (name in with_image)], "I/O error" * (name in failing)
        serve(story, name, host=host, address=f"{ip(servers[name])}:{ord(name)}", images=images, problem=problem)
    complete = {}
    for vm in "uvwx"[: data.draw(st.integers(1, 4))]:
        cluster.launch(vm, memory_mib=data.draw(st.sampled_from([4, 12, 20])) * 1024, running=not data.draw(rarely))
        cluster.settle()
        shuffled = data.draw(st.permutations("abcd"))
        complete[vm] = set(shuffled[: data.draw(st.sampled_from([1, 2, 2, 3, 3]))])
        store_disk(story, vm, shuffled[: len(complete[vm])], joining=shuffled[3] * data.draw(st.booleans()))
    if data.draw(rarely):
        cluster.lose("h4")
        cluster.settle(after_s=60)
    victim = data.draw(st.sampled_from([name for name in HOSTS if name not in cluster.dead]))

    overview = story.look()
    may_die = what_if(story, victim).may_die
    assert may_die == next(line.may_die for line in overview.hosts if line.status.name == victim)
    assert may_die or not overview.verdict.may_die
    here = [vm for vm, place in cluster.where().items() if place == f"running {victim}"]
    protected = [vm for vm in here if overview.protections[vm].protected]
    assert protected == here or not may_die

    event(f"may die: {may_die}, with VMs: {bool(here)}")
    cluster.lose(victim)
    before = servers.keys() - offline
    after = {name for name in before if servers[name] != victim}
    quorum = 2 * sum(up and where != victim for where, up in voters) > len(voters)
    if quorum:
        cluster.settle(after_s=60)
    for vm in protected:
        assert cluster.state(vm) == "running"
        assert cluster.owner(vm).host != victim
        assert complete[vm] & after
    if may_die:
        assert quorum
        assert with_image & after or not with_image & before
        for holders in complete.values():
            assert holders & after or not holders & before
            assert holders & after - failing or not holders & before - failing


def test_a_host_with_the_only_replica_must_not_die_even_if_the_vm_is_stopped():
    story = Story()
    story.cluster.launch("v", running=False)
    serve(story, "a", host="h2")
    store_disk(story, "v", "a")
    assert story.sentence == "! h2 must not die: it has the only copy of the disk of v"
    assert [what_if(story, host).may_die for host in ("h1", "h2")] == [True, False]


@pytest.mark.parametrize("known_by", ["host", "address"])
@pytest.mark.parametrize("count", [1, 2, 3])
def test_replicas_on_the_servers_of_one_machine_are_one_copy(known_by, count):
    story, servers = Story(), {"a": "h1", "b": "h1", "c": "h2", "d": "h2", "e": "h2"}
    story.run(v=1)
    for name, host in story.snapshot().inventory.hosts.items():
        story.cluster.put(records.HOSTS + name, msgspec.structs.replace(host.record, console=f"10.0.0.{name[1]}:1"))
    for name, host in servers.items():
        serve(story, name, host=host * (known_by == "host"), address=f"10.0.0.{host[1]}:{ord(name)}")
    for holders in itertools.permutations(servers, count):
        store_disk(story, "v", holders)
        for host in ("h1", "h2"):
            has_all = all(servers[name] == host for name in holders)
            assert what_if(story, host).may_die != has_all, holders
            assert (f"{host} must not die: it has the only copy" in story.sentence) == has_all, holders


def test_a_partial_replica_is_not_called_the_only_copy():
    story = Story()
    story.run(v=1)
    serve(story, "b", host="h2")
    store_disk(story, "v", "a", joining="b")
    assert story.sentence == "✕ The disk of v is unavailable: no server with a complete copy is online"
    (advice,) = story.look().advice
    assert "the only up-to-date copy is on a, which is offline" in advice.says


def test_a_resync_shows_its_progress():
    story = Story()
    story.run(v=1)
    progress = ResyncProgress(to="b", done_bytes=1 << 30, total_bytes=4 << 30, left_s=30)
    serve(story, "a", host="h2", resyncs={disk_name("v", "uuid-of-v"): progress})
    serve(story, "b", host="h3")
    store_disk(story, "v", "a", joining="b")
    (advice,) = story.look().advice
    assert advice.says.endswith(
        "syncing a replica to b (25% of 4.0 GiB, 30 s left); redundancy should be back in about 30 s"
    )


def test_a_full_pool_is_called_full():
    story = Story()
    story.run(v=1)
    serve(story, "a", host="h2", full=True)
    serve(story, "b", host="h3", full=True)
    store_disk(story, "v", "ab")
    assert story.sentence.startswith("! The pool default is full")


def test_no_vm_is_protected_while_failover_is_suspended():
    story = Story()
    story.run(v=1)
    story.cluster.put(SUSPENSION_KEY, Suspension())
    assert story.sentence.startswith("! Failover is suspended")
    assert not story.look().protections["v"].protected
    story.cluster.lose(story.cluster.owner("v").host)
    story.cluster.settle(after_s=60)
    assert story.sentence == "✕ Failover is suspended: v will not restart elsewhere"


def test_built_in_images_are_no_reason_to_keep_a_machine(tmp_path):
    story = Story()
    serve(story, "a", host="h2", images=list_images(tmp_path))
    assert what_if(story, "h2").may_die
