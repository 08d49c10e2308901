"""A project's VMs do not hold up upgrades, drills and acceptance tests, while the faults of machines do."""

from stories import GIB, Story, store

from plasmacloud.operations.health.maintenance_gate import why_not_now


def calm(**options) -> Story:
    story = Story(**options)
    story.run(web=2)
    story.serve_disks("s1", "s2")
    return story


def refusals(story: Story) -> list[str]:
    assert not story.look().verdict.may_die
    return [host for host in ("h1", "h2", "h3") if why_not_now(story.snapshot(), host)]


def test_a_guest_that_keeps_crashing_holds_up_no_machine() -> None:
    story = calm()
    for _ in range(6):
        story.cluster.guest_ends("web", "status 1")
        story.cluster.decide()
        assert refusals(story) == []
        story.cluster.settle()
        story.cluster.settle(11)
    assert story.cluster.state("web") == "failed"
    assert refusals(story) == []


def test_a_vm_that_requires_one_host_holds_up_only_that_host() -> None:
    story = calm()
    story.cluster.launch("pinned", hosts=("h2",))
    story.cluster.settle()
    assert refusals(story) == ["h2"]


def test_a_single_replica_holds_up_other_machines_unless_its_owner_chose_it() -> None:
    story = Story()
    story.run(web=2)
    story.serve_disks("s1")
    assert refusals(story) == ["h1", "h2", "h3"]
    story.cluster.order("web", replicas=1)
    assert refusals(story) == []
    assert "only copy" in why_not_now(story.snapshot(), "s1")


def test_a_vm_that_waits_after_the_loss_of_its_host_holds_up_every_machine() -> None:
    story = calm()
    story.cluster.launch("pinned", hosts=("h2",), memory_mib=GIB)
    story.cluster.settle()
    story.cluster.lose("h2")
    story.cluster.settle(60)
    assert refusals(story) == ["h1", "h2", "h3"]


def test_a_missing_store_member_holds_up_every_machine() -> None:
    assert refusals(calm(health=store(2))) == ["h1", "h2", "h3"]
