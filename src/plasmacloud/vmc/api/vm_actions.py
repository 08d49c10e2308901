"""Submit a request for a VM, and optionally wait for it to take effect (``?wait=30s``)."""

import contextlib
import hashlib
from collections.abc import Awaitable, Callable
from typing import Annotated, Final

from litestar import Response
from litestar.openapi.datastructures import ResponseSpec
from litestar.params import QueryParameter
from msgspec.structs import replace

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.problems import INVALID, Problem
from plasmacloud.base.units import parse_duration
from plasmacloud.client import Client
from plasmacloud.client.errors import after_commit
from plasmacloud.common.http_api.idempotency import IdempotencyCache
from plasmacloud.identity.projects import project_of
from plasmacloud.identity.records import DEFAULT_PROJECT
from plasmacloud.vmc.api.bodies import VmAnswer, vm_answer
from plasmacloud.vmc.api.waits import Waits
from plasmacloud.vmc.model.inventory import Vm
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.service.convergence import NotConverging, has_converged
from plasmacloud.vmc.service.protection import read_protections
from plasmacloud.vmc.service.vms import NoSuchVm
from plasmacloud.vmc.service.vms.live_inventory import follow_inventory

LONGEST_WAIT_S: Final = 3600.0

Wait = Annotated[
    str, QueryParameter(name="wait", description="How long to wait for completion, such as 30s. Default: no wait.")
]
UNDER_WAY = {
    202: ResponseSpec(
        VmAnswer, generate_examples=False, description="Accepted but not complete yet; the status says why."
    )
}
GONE = {204: ResponseSpec(None, description="The VM has been deleted.")}

VmAction = Callable[[], Awaitable[VmSpec]]
HasEnded = Callable[[Vm | None, VmSpec], bool]


class VmActions:
    """Submits VM requests and waits for them to complete."""

    def __init__(self, client: Client, waits: Waits) -> None:
        self._client = client
        self._waits = waits
        self._replies = IdempotencyCache()

    async def once(
        self, key: str, what: str, name: str, order: VmAction, wait: str, has_ended: HasEnded = has_converged
    ) -> Response[VmAnswer]:
        """Like `carry_out`, but a repeated idempotency ``key`` replays the first response.

        ``what`` names the action.
        """
        return await self._replies.once(
            project_key(key, name), (what, name, wait), lambda: self.carry_out(name, order, wait, has_ended)
        )

    async def carry_out(
        self, name: str, order: VmAction, wait: str, has_ended: HasEnded = has_converged, *, changes: bool = True
    ) -> Response[VmAnswer]:
        """Submit a request, and answer 200 if it is complete or 202 if not. Raises `Problem` or the request's error."""
        answer = await self._answer(name, order, wait, has_ended, changes=changes)
        if answer is None:
            raise NoSuchVm(f"{name} was deleted during the request")
        return answer

    async def delete(
        self, name: str, order: VmAction, wait: str, has_ended: HasEnded = has_converged
    ) -> Response[VmAnswer | None]:
        """Submit a deletion, and answer 204 if the VM is gone or 202 if not. Raises as `carry_out` does."""
        answer = await self._answer(name, order, wait)
        return Response(None, status_code=204) if answer is None else Response(answer.content, status_code=202)

    async def _answer(
        self, name: str, order: VmAction, wait: str, has_ended: HasEnded = has_converged, *, changes: bool = True
    ) -> Response[VmAnswer] | None:
        """Submit a request and build the response. Return None if the VM no longer exists."""
        within_s = wait_seconds(wait)
        with contextlib.ExitStack() as stack:

            async def submit() -> VmSpec:
                spec = await order()
                if changes:
                    stack.enter_context(after_commit())
                return spec

            ordered = await (self._follow(name, submit, within_s, has_ended) if within_s else submit())
            protections = await read_protections(self._client)
        vm = protections.inventory.vms.get(name)
        if vm is None:
            return None
        answer = vm_answer(vm, protections)
        try:
            arrived = has_ended(vm, ordered)
        except NotConverging as error:
            arrived = False
            if not answer.status.reason and not answer.status.stayed:
                answer = replace(answer, status=replace(answer.status, reason=str(error)))
        return Response(answer, status_code=200 if arrived else 202)

    async def _follow(self, name: str, order: VmAction, within_s: float, has_ended: HasEnded) -> VmSpec:
        """Submit a request, and wait until it completes, can no longer complete, or times out."""
        async with follow_inventory(self._client) as live:
            ordered = await order()
            with contextlib.suppress(NotConverging):
                async with self._waits.within(within_s):
                    while not has_ended(live.current().inventory.vms.get(name), ordered):
                        await live.mirror.changed(live.mirror.revision)
        return ordered


def project_key(key: str, name: str) -> str:
    """Return an idempotency key that cannot collide with one that another project has chosen."""
    project = project_of(name)
    if not key or len(key) > 128 or (project == DEFAULT_PROJECT and "@" not in key):
        return key
    return f"{hashlib.sha256(key.encode()).hexdigest()}@{project}"


def wait_seconds(wait: str) -> float:
    """Parse the ``wait`` parameter. Raises `Problem`."""
    return min(duration_seconds("wait", wait), LONGEST_WAIT_S)


def duration_seconds(parameter: str, text: str) -> float:
    """Parse an optional query parameter that is a duration. Raises `Problem`."""
    if not text or text == "0":
        return 0.0
    try:
        return parse_duration(text)
    except ConfigError as error:
        raise Problem(INVALID, f"{parameter}: {error}", hint=error.hint) from error
