"""What `plasma chainfire members` says about alarms: who has raised which one, and what to do about it."""

from collections.abc import Mapping
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from plasmacloud.client import Client

Alarms = Mapping[int, tuple[str, ...]]
"""By member id, as etcd calls them."""

_ADVICE = {
    "NOSPACE": "has no space, or more data than its quota allows: writes are refused while a majority has this alarm, "
    "and go on by themselves. Free space on its disk, or delete keys and compact",
    "CORRUPT": "holds other data than the majority, and serves nobody. Replace it: plasma chainfire member rebuild {}",
}

_DISPUTE = (
    "CORRUPT: members hold different data, and no majority says whose is right; their logs name them. All go on "
    "serving. Compare them (plasma kv get --serializable --endpoints …), then replace what the wrong one has: plasma "
    "chainfire member rebuild NAME"
)


async def find_alarms(client: "Client") -> Alarms:
    """Those that are on, as far as somebody tells."""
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
    """A line for each alarm of a member."""
    lines = []
    for member, kinds in sorted(alarms.items(), key=lambda item: names.get(item[0], "")):
        name = names.get(member, f"{member:x}")
        lines += [f"{name}: {kind}: {_ADVICE.get(kind, '').format(name)}" for kind in kinds if member]
    if 0 in alarms:
        lines.append(_DISPUTE)
    return lines
