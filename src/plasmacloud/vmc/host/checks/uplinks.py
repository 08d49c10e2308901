"""Checks that the host's bridges exist and that their uplinks have a carrier."""

from collections.abc import Callable, Iterable

from plasmacloud.base.network_links import Link, read_links
from plasmacloud.control.conditions import UPLINK, Condition, Effect
from plasmacloud.vmc.model.host_health import BRIDGE


def plain_bridges() -> tuple[str, ...]:
    """Return the bridges that are known not to filter VLANs."""
    try:
        return tuple(sorted(link.name for link in read_links() if link.kind == "bridge" and not link.filters_vlans))
    except OSError:
        return ()


class UplinkCheck:
    """Every port of a bridge other than a TAP interface is an uplink. A bridge that never had one is host-only.

    ``in_use`` returns the bridges of the host's guests.
    """

    def __init__(self, in_use: Callable[[], Iterable[str]], links: Callable[[], Iterable[Link]] = read_links) -> None:
        self._in_use = in_use
        self._links = links
        self._had_uplink: set[str] = set()

    def __call__(self) -> list[Condition]:
        links, in_use = list(self._links()), set(self._in_use())
        bridges = {link.name: link for link in links if link.kind == "bridge"}
        self._had_uplink &= bridges.keys() | in_use
        problems = {(BRIDGE, name): f"has lost the bridge {name}" for name in in_use - bridges.keys()}
        for name, bridge in bridges.items():
            uplinks = [link for link in links if link.master == bridge.number and link.kind != "tun"]
            if any(link.kind != "veth" for link in uplinks):  # The ports of containers come and go.
                self._had_uplink.add(name)
            if (uplinks or name in self._had_uplink) and (problem := _problem(bridge, uplinks)):
                problems[UPLINK, name] = f"has no working uplink on the bridge {name}: {problem}"
        return [
            Condition(kind=kind, subject=name, message=message, effect=Effect.MIGRATE)
            for (kind, name), message in problems.items()
        ]


def _problem(bridge: Link, uplinks: list[Link]) -> str:
    if not bridge.up:
        return "the bridge is down"
    if not uplinks:
        return "its uplink was removed"
    if any(link.carrier for link in uplinks):
        return ""
    return f"there is no carrier on {', '.join(sorted(link.name for link in uplinks))}"
