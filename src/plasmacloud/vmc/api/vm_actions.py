"""An order about a VM, and the wait for what it brings about: ``?wait=30s``."""

import contextlib
from collections.abc import Awaitable, Callable
from typing import Annotated, Final

from litestar import Response
from litestar.openapi.datastructures import ResponseSpec
from litestar.params import QueryParameter

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.units import parse_duration
from plasmacloud.client import Client
from plasmacloud.common.http_api.idempotency import Replies
from plasmacloud.common.http_api.problems import INVALID, Problem
from plasmacloud.vmc.api.bodies import VmAnswer, vm_answer
from plasmacloud.vmc.api.waits import Waits
from plasmacloud.vmc.model.inventory import InventoryReader, Vm
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.service.convergence import NeverArrives, has_arrived
from plasmacloud.vmc.service.protection import read_protections
from plasmacloud.vmc.service.vms import PREFIXES, NoSuchVm

LONGEST_WAIT_S: Final = 3600.0

Wait = Annotated[
    str, QueryParameter(name="wait", description="How long to wait until it is so, for example 30s. Without it: not.")
]
UNDER_WAY = {
    202: ResponseSpec(
        VmAnswer, generate_examples=False, description="It is ordered, and not so yet; the status says why."
    )
}
GONE = {204: ResponseSpec(None, description="It is gone.")}

Order = Callable[[], Awaitable[VmSpec]]
HasEnded = Callable[[Vm | None, VmSpec], bool]


class Orders:
    """Carries them out, and waits."""

    def __init__(self, client: Client, waits: Waits) -> None:
        self._client = client
        self._waits = waits
        self._replies = Replies()

    async def once(
        self, key: str, what: str, name: str, order: Order, wait: str, has_ended: HasEnded = has_arrived
    ) -> Response[VmAnswer]:
        """As `carry_out`, but the same key brings the same answer and no second order. ``what``: the order's name."""
        return await self._replies.once(key, (what, name, wait), lambda: self.carry_out(name, order, wait, has_ended))

    async def carry_out(
        self, name: str, order: Order, wait: str, has_ended: HasEnded = has_arrived
    ) -> Response[VmAnswer]:
        """200: it is as ordered; 202: it is not so yet. Raises `Problem`, and what the order raises."""
        answer = await self._answer(name, order, wait, has_ended)
        if answer is None:
            raise NoSuchVm(f"{name} has been deleted meanwhile")
        return answer

    async def delete(
        self, name: str, order: Order, wait: str, has_ended: HasEnded = has_arrived
    ) -> Response[VmAnswer | None]:
        """204: it is gone; 202: not yet. Raises as `carry_out`."""
        answer = await self._answer(name, order, wait)
        return Response(None, status_code=204) if answer is None else Response(answer.content, status_code=202)

    async def _answer(
        self, name: str, order: Order, wait: str, has_ended: HasEnded = has_arrived
    ) -> Response[VmAnswer] | None:
        """None: there is no such VM any more."""
        within_s = _seconds(wait)
        ordered = await (self._follow(name, order, within_s, has_ended) if within_s else order())
        protections = await read_protections(self._client)
        vm = protections.inventory.vms.get(name)
        if vm is None:
            return None
        try:
            arrived = has_ended(vm, ordered)
        except NeverArrives:
            arrived = False
        return Response(vm_answer(vm, protections), status_code=200 if arrived else 202)

    async def _follow(self, name: str, order: Order, within_s: float, has_ended: HasEnded) -> VmSpec:
        """Until it has arrived, or does not get there by itself, or the time is over."""
        reader = InventoryReader()
        async with self._client.mirror(PREFIXES) as mirror:
            ordered = await order()
            with contextlib.suppress(NeverArrives):
                async with self._waits.within(within_s):
                    while not has_ended(reader.read(mirror.view).vms.get(name), ordered):
                        await mirror.changed(mirror.revision)
        return ordered


def _seconds(wait: str) -> float:
    if not wait or wait == "0":
        return 0.0
    try:
        seconds = parse_duration(wait)
    except ConfigError as error:
        raise Problem(INVALID, f"wait: {error}", hint=error.hint) from error
    return min(seconds, LONGEST_WAIT_S)
