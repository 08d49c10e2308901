"""Alarm reporting for `plasma chainfire members`: which member has which alarm, and how to resolve it."""

from collections.abc import Mapping
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from plasmacloud.client import Client

Alarms = Mapping[int, tuple[str, ...]]
"""etcd's alarm names, by member ID."""

_ADVICE = {
    "NOSPACE": "the disk is full or the quota is exceeded. Writes are refused while a majority has this alarm, and "
    "resume automatically. Free disk space, or delete keys and compact",
    "CORRUPT": "its data differs from the majority's, so it serves no clients. Run: plasma chainfire member rebuild {}",
}

_DISPUTE = (
    "CORRUPT: members hold different data and no majority agrees; their logs name the members. All keep serving. "
    "Compare them (plasma kv get KEY --consistency s --endpoints …), then rebuild the wrong one: plasma "
    "chainfire member rebuild NAME"
)


async def find_alarms(client: "Client") -> Alarms:
    """Return the active alarms, or none if the cluster cannot be queried."""
    from plasmacloud.client import ClientError

    try:
        alarms = await client.alarms()
    except ClientError:
        return {}
    found: dict[int, tuple[str, ...]] = {}
    for alarm in alarms:
        found[alarm.member_id] = (*found.get(alarm.member_id, ()), alarm.kind.name)
    return found


def describe_alarms(alarms: Alarms, names: Mapping[int, str]) -> list[str]:
    """Return one line of advice for each alarm."""
    lines = []
    for member, kinds in sorted(alarms.items(), key=lambda item: names.get(item[0], "")):
        name = names.get(member, f"{member:x}")
        lines += [f"{name}: {kind}: {_ADVICE.get(kind, '').format(name)}" for kind in kinds if member]
    if 0 in alarms:
        lines.append(_DISPUTE)
    return lines
