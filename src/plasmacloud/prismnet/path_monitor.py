"""Probe this host's uplinks and tunnel link, and compare the answers with those of the other hosts."""

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping
from typing import Final

import msgspec

from plasmacloud.base.logging import get_logger
from plasmacloud.client import Client, ClientError
from plasmacloud.common.network_model.nics import INTEGRATION_BRIDGE
from plasmacloud.common.network_model.records import HOSTS, PATHS, TOPOLOGY, TRIAL, TUNNELS, PathReport
from plasmacloud.common.network_model.state import NetworkState, read_state
from plasmacloud.control.conditions import UPLINK, Condition, Effect
from plasmacloud.prismnet.config import HostConfig
from plasmacloud.prismnet.path_health import ROUND_S, PathHealth
from plasmacloud.prismnet.probe_sockets import ArpSocket, PingSocket, ProbeSocket

_NO_TUNNELS: Final = Condition(
    kind=UPLINK,
    subject=INTEGRATION_BRIDGE,
    message="reaches no other host on the tunnel network: check that link and its switch port",
    effect=Effect.MIGRATE,
    command="plasma network status",
)

log = get_logger("network")


class PathMonitor:
    """The health of this host's paths. Those that have nothing to probe count as working.

    ``sessions`` returns whether each BFD session of the tunnels is up.
    """

    def __init__(self, client: Client, config: HostConfig, sessions: Callable[[], Collection[bool]]) -> None:
        self._sessions = sessions
        self._client = client
        self._config = config
        self._paths: dict[str, PathHealth] = {}

    def resume(self, failed_uplinks: tuple[str, ...]) -> None:
        """Adopt the verdicts of the previous run, so that a restart does not bring a gateway back to a dead uplink."""
        self._paths = {name: PathHealth.of_uplink(failed=True) for name in failed_uplinks}

    def has_failed(self, path: str) -> bool:
        return path in self._paths and self._paths[path].failed

    def conditions(self) -> list[Condition]:
        """Return the condition that moves the VMs on OVN networks off this host, if it applies."""
        return [_NO_TUNNELS] if self.has_failed(TUNNELS) else []

    def report(self) -> bytes:
        """Return the encoded `PathReport`."""
        responders = {name: path.responder for name, path in self._paths.items() if path.responder}
        silent = tuple(name for name, path in self._paths.items() if path.is_silent)
        return msgspec.json.encode(PathReport(responders, silent, self.has_failed(TUNNELS)))

    async def run(self) -> None:
        """Probe until cancelled. After an error, call it again; until then, no path counts as failed."""
        try:
            await self._run()
        except ClientError:
            raise
        except Exception:
            self._paths = {}
            raise

    async def _run(self) -> None:
        async with contextlib.AsyncExitStack() as stack:
            topology = await stack.enter_async_context(self._client.mirror([TOPOLOGY, TRIAL]))
            peers = await stack.enter_async_context(self._client.mirror([HOSTS, PATHS]))
            sockets: dict[str, ProbeSocket] = {}
            for name, interface in self._config.uplinks.items():
                sockets[name] = stack.enter_context(contextlib.closing(ArpSocket(interface)))
            sockets[TUNNELS] = stack.enter_context(contextlib.closing(PingSocket(str(self._config.tunnel_address.ip))))
            routers, state = NetworkState({}), NetworkState({})
            hops: Mapping[str, set[str]] = {}
            while True:
                if routers.view is not topology.view:
                    hops = _next_hops(routers := NetworkState(topology.view))
                state = state if state.view is peers.view else NetworkState(peers.view)
                others = {host.tunnel_address for name, host in state.hosts.items() if name != self._config.name}
                targets = {name: each for name, each in {**hops, TUNNELS: others}.items() if each and name in sockets}
                await self._round(sockets, targets, self._working_elsewhere(state))

    async def _round(self, sockets: Mapping[str, ProbeSocket], targets: dict[str, set[str]], working: set[str]) -> None:
        self._paths = {
            name: self._paths.get(name) or (PathHealth.of_tunnels() if name == TUNNELS else PathHealth.of_uplink())
            for name in targets
        }
        for name, path in self._paths.items():
            sockets[name].probe({path.proven_target} & targets[name] or targets[name], works_elsewhere=name in working)
        await asyncio.sleep(ROUND_S)
        responders = {name: sockets[name].responder(targets[name]) for name in targets}
        if any(not (responders[name] or self.has_failed(name)) for name in working & targets.keys()):
            working = await self._confirm()
        for name, path in self._paths.items():
            had_failed, sessions = path.failed, self._sessions() if name == TUNNELS else ()
            path.record(responders[name], works_elsewhere=name in working, sessions=sessions)
            if path.failed and not had_failed:
                log.warning("a path carries no packets, although it works for other hosts", path=name)
            elif had_failed and not path.failed:
                log.info("a path carries packets again", path=name)

    async def _confirm(self) -> set[str]:
        """Read the other hosts' reports anew. In an outage that includes the store, the mirrored ones are outdated."""
        with contextlib.suppress(ClientError, TimeoutError):
            async with asyncio.timeout(ROUND_S):
                return self._working_elsewhere(await read_state(self._client, PATHS))
        return set()

    def _working_elsewhere(self, state: NetworkState) -> set[str]:
        """Return the paths on which another host gets answers from anything but this host."""
        reports = (report for name, report in state.paths.items() if name != self._config.name)
        own = str(self._config.tunnel_address.ip)
        return {path for report in reports for path, responder in report.responders.items() if responder != own}


def _next_hops(state: NetworkState) -> dict[str, set[str]]:
    hops = defaultdict(set)
    for router in state.topology.router.values():
        if router.via:
            hops[router.uplink].add(router.via)
    return hops
