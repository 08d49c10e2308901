"""Determines which scenarios a target file supports, and which setting each of the others needs."""

import re
from collections.abc import Callable, Mapping
from typing import Final

from plasmacloud.lab.targets.service.definition import Definition, Setup, words
from plasmacloud.lab.targets.service.placeholders import named

_LOOPBACK: Final = re.compile(r"127\.0\.0\.1|localhost|::1")


class Capabilities:
    """The capabilities that a target file declares for its service."""

    def __init__(self, definition: Definition, *, class_leads: bool = False) -> None:
        """``class_leads`` says whether the file's Python class has a ``leads`` method."""
        self.nodes = definition.nodes
        self.leader = definition.leader is not None or class_leads
        self.hands_over = definition.leader is not None and definition.leader.hands_over
        self.times_out = definition.leader is not None and bool(definition.leader.timeout)
        self.repeatable = definition.write is not None and definition.write.repeatable
        self.linearizable = definition.read is not None and definition.read.linearizable
        self.quorum = definition.quorum
        self.addresses = has_own_addresses(definition)


def has_own_addresses(definition: Definition) -> bool:
    """Return whether the nodes listen on ``{host}`` and reach each other without hard-coded loopback addresses."""
    setup = definition.setup_step or Setup()
    texts = " ".join(
        [*words(definition.start), *definition.env.values(), *definition.files.values(), definition.member]
    )
    joining = " ".join([*words(setup.command), *words(setup.redis), setup.body, setup.sql, setup.member])
    return "host" in named(texts) and not _LOOPBACK.search(f"{texts} {joining}")


Need = tuple[Callable[[Capabilities], bool], str]

_NODES: Final[Need] = (lambda can: can.nodes > 1, "needs nodes = 2 or more")
_MAJORITY: Final[Need] = (lambda can: can.nodes > 2, "needs nodes = 3 or more")
_LEADER: Final[Need] = (lambda can: can.leader, "needs [leader], which says whether a node leads")
_HANDS_OVER: Final[Need] = (lambda can: can.hands_over, "needs hands_over = true in [leader]")
_TIMEOUT: Final[Need] = (
    lambda can: can.times_out,
    "needs timeout in [leader]: the time until a silent leader is replaced",
)
_REPEATABLE: Final[Need] = (lambda can: can.repeatable, "needs repeatable = true in [write]")
_LINEARIZABLE: Final[Need] = (lambda can: can.linearizable, "needs linearizable = true in [read]")
_QUORUM: Final[Need] = (lambda can: can.quorum, "needs quorum = true: nothing is acknowledged without a majority")
_ADDRESSES: Final[Need] = (
    lambda can: can.addresses,
    "needs {host} in place of 127.0.0.1 in start, member and [setup], so that each node can have its own address",
)

NEEDS: Final[Mapping[str, tuple[Need, ...]]] = {
    "write-replicate-commit": (),
    "leader-kill": (_NODES, _LEADER),
    "leader-term": (_NODES, _LEADER, _HANDS_OVER),
    "follower-kill": (_NODES, _LEADER),
    "node-kill": (_NODES,),
    "power-loss": (),
    "quorum-loss": (_MAJORITY, _QUORUM, _LINEARIZABLE, _LEADER, _TIMEOUT),
    "pause": (_NODES, _LEADER, _TIMEOUT, _LINEARIZABLE),
    "restart-storm": (),
    "rolling-restart": (_REPEATABLE,),
    "partition": (_MAJORITY, _ADDRESSES, _QUORUM),
    "flapping": (_MAJORITY, _ADDRESSES, _QUORUM),
    "delay": (_NODES, _ADDRESSES),
    "loss": (_NODES, _ADDRESSES),
    "rate": (_NODES, _ADDRESSES),
    "wan": (_MAJORITY, _ADDRESSES, _QUORUM),
    "disk-full": (),
    "slow-disk": (),
    "fsync-error": (),
    "torn-write": (),
    "clock-jump": (),
    "cpu-starved": (_NODES,),
    "memory-pressure": (),
    "storm": (_NODES,),
    "soak": (_NODES,),
}
"""The requirements of each scenario. Scenarios that are not listed need etcd's protocol."""


def lacking(scenario: str, can: Capabilities) -> str | None:
    """Return the scenario's first requirement that the file does not meet, or None if it can run."""
    if scenario not in NEEDS:
        return "needs etcd's protocol"
    return next((text for has, text in NEEDS[scenario] if not has(can)), None)
