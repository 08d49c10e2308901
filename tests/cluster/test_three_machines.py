"""Three empty machines, three commands, and a VM that outlives the one that runs it."""

import pytest
from three_machines import NAMES, Cloud


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_machine_dies_whole_and_its_vm_runs_on_another_one(cloud: Cloud) -> None:
    before = cloud.ask("h2", "vm", "show", "t1")
    first, generation = before["host"], before["generation"]
    other = next(name for name in NAMES if name != first)
    cloud.kill_server(first)  # its death ends no guest
    after = cloud.ask(other, "vm", "show", "t1")
    assert (after["host"], after["generation"], after["state"]) == (first, generation, "running")

    cloud.kill(first)

    def runs_elsewhere() -> bool:
        vm = cloud.ask(other, "vm", "show", "t1")
        return vm is not None and vm["host"] not in ("", first) and vm["state"] == "running"

    cloud.until(runs_elsewhere, "VM on another machine")
    cloud.until(
        lambda: {each["name"]: each["state"] for each in cloud.ask(other, "cluster", "members")}[first] == "silent",
        "silence of the dead machine",
    )
    assert cloud.ask(other, "cluster", "leave", first) == {"name": first, "state": "left"}
    assert {each["name"] for each in cloud.ask(other, "cluster", "members")} == {*NAMES} - {first}
