"""Selection of the network mechanism. It is probed, because kernels, containers and policies differ."""

from collections.abc import Mapping, Sequence
from pathlib import Path

from plasmacloud.base.errors import ConfigError
from plasmacloud.sandbox.network.base import Network
from plasmacloud.sandbox.network.namespaces import NamespaceNetwork, namespaces_problem
from plasmacloud.sandbox.network.proxies import ProxyNetwork

NAMESPACES = "namespaces"
PROXIES = "proxies"
MECHANISMS = (NAMESPACES, PROXIES)


def choose(wanted: str | None = None) -> tuple[str, str]:
    """Return the mechanism, and the reason why it is not namespaces (empty if it is).

    Raises `ConfigError` if the requested mechanism is unknown or unavailable.
    """
    problem = namespaces_problem() if wanted in (None, NAMESPACES) else ""
    match wanted:
        case None:
            return (PROXIES, f"no network namespaces: {problem}") if problem else (NAMESPACES, "")
        case "namespaces":
            if problem:
                raise ConfigError(f"no network namespaces here: {problem}", hint=f"use --network {PROXIES}")
            return NAMESPACES, ""
        case "proxies":
            return PROXIES, "proxies were requested"
        case _:
            raise ConfigError(f"unknown network mechanism {wanted!r}", hint=f"use one of {', '.join(MECHANISMS)}")


def make_network(mechanism: str, services: Mapping[str, Sequence[int]], logs: Path) -> Network:
    """Create a network with the given mechanism, without opening it."""
    return NamespaceNetwork(services, logs) if mechanism == NAMESPACES else ProxyNetwork(services)
