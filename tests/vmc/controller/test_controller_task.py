"""The elected controller on a real store, with scripted hosts."""

import asyncio

from scripted_plane import ScriptedPlane

from plasmacloud.client import Client
from plasmacloud.vmc.controller.task import run_controller
from plasmacloud.vmc.model.inventory import Inventory
from plasmacloud.vmc.model.records import CONTROLLER_ELECTION, Phase
from plasmacloud.vmc.service import vms
from support.store import Store
from support.wait import DEADLINE_S


def run_on(inventory: Inventory, hosts: set[str], count: int) -> bool:
    """Check for this number of running VMs, all on these hosts."""
    owners = [vm.owner for vm in inventory.vms.values() if vm.owner is not None]
    return len(owners) == count and all(owner.phase is Phase.RUNNING and owner.host in hosts for owner in owners)


def test_a_new_controller_fails_over_the_vms_of_the_dead_leaders_host(any_store: Store) -> None:
    async def main() -> None:
        async with Client(any_store.endpoints, timeout=DEADLINE_S) as client, ScriptedPlane(client) as plane:
            controllers = {name: asyncio.create_task(run_controller(client, name)) for name in plane.names}
            for number in range(12):
                await vms.launch(client, "ticker", f"vm{number}")
            await plane.until(lambda now: run_on(now, {"h1", "h2", "h3"}, 12))
            leader = await client.election(CONTROLLER_ELECTION).leader()
            assert leader is not None
            dead = leader.value.decode()
            controllers.pop(dead).cancel()
            await plane.power_off(dead)
            alive = set(plane.names) - {dead}
            await plane.until(lambda now: run_on(now, alive, 12))

            moved = [moves for number in range(12) if len(moves := await vms.read_moves(client, f"vm{number}")) > 1]
            assert len(moved) == 4
            for moves in moved:
                assert [move.generation for move in moves] == [1, 2]
                assert (moves[1].cause, moves[1].from_host, moves[1].proof) == ("host lost", dead, "export")
                assert moves[1].controller in alive
            for controller in controllers.values():
                controller.cancel()
            await asyncio.gather(*controllers.values(), return_exceptions=True)

    asyncio.run(main())
