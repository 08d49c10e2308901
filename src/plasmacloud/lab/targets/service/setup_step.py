"""Runs the ``[setup]`` step of a target file, which joins freshly started nodes into a cluster."""

import asyncio
import contextlib
import time
from typing import Final

from plasmacloud.lab.engine.cluster import Cluster
from plasmacloud.lab.engine.etcd_connection import AttemptFailed
from plasmacloud.lab.engine.status_poller import WaitTimeout
from plasmacloud.lab.engine.target import NodeSpec
from plasmacloud.lab.targets.service.definition import milliseconds
from plasmacloud.lab.targets.service.replies import is_success
from plasmacloud.lab.targets.service.target import ServiceTarget

_POLL_S: Final = 0.05
_RETRY_S: Final = 0.5
_SILENCE_S: Final = 1.0


async def run_setup(target: ServiceTarget, cluster: Cluster) -> str:
    """Wait until every node listens, retry the setup step until it succeeds, and return a summary.

    The step cannot wait for ``[ready]``, because many services are not ready before they have been set up. Raises
    `WaitTimeout` if a node exits or the step does not succeed in time.
    """
    setup = target.definition.setup_step
    assert setup is not None
    within_s = milliseconds(setup.within) / 1000
    began = time.monotonic()
    await _wait_until_listening(cluster, milliseconds(target.definition.ready.within) / 1000)
    deadline = time.monotonic() + within_s
    first = cluster.names[0]
    values = target.setup_values(first, setup.member)
    inside = cluster.network.inside(first) if cluster.network is not None else ()
    failures: list[str] = []
    transport = target.connect(cluster[first].spec).transport(setup, inside)
    try:
        while not failures or time.monotonic() + _RETRY_S < deadline:
            _check_running(cluster)
            try:
                reply = await transport.ask(values, max(deadline - time.monotonic(), _RETRY_S))
                if is_success(setup, reply):
                    attempt = f" at attempt {len(failures) + 1}" if failures else ""
                    return f"succeeded on {first}{attempt}, {time.monotonic() - began:.1f} s after the start"
                failures.append(str(reply))
            except AttemptFailed as error:
                failures.append(str(error))
            await asyncio.sleep(_RETRY_S)
    finally:
        await transport.close()
    # The first failure is often the cause, and the later ones its consequence ("already initialized").
    said = "; later: ".join(dict.fromkeys((failures[0], failures[-1])))
    raise WaitTimeout(f"the setup step did not succeed on {first} within {within_s:g} s: {said}")


async def _wait_until_listening(cluster: Cluster, within_s: float) -> None:
    deadline = time.monotonic() + within_s
    for name in cluster.names:
        while not await _listens(cluster[name].spec, forwarded=cluster.network is not None):
            _check_running(cluster)
            if time.monotonic() > deadline:
                raise WaitTimeout(f"the setup step was not run: {name} accepted no connection within {within_s:g} s")
            await asyncio.sleep(_POLL_S)


async def _listens(node: NodeSpec, *, forwarded: bool) -> bool:
    """Return whether the node accepts connections. A forwarder accepts all, and closes those it cannot pass on."""
    try:
        async with asyncio.timeout(_RETRY_S):
            reader, writer = await asyncio.open_connection(*node.client)
        with contextlib.closing(writer), contextlib.suppress(TimeoutError):
            if forwarded:
                return bool(await asyncio.wait_for(reader.read(1), _SILENCE_S))
    except OSError:
        return False
    return True


def _check_running(cluster: Cluster) -> None:
    if ended := cluster.ended():
        raise WaitTimeout("; ".join(ended))
