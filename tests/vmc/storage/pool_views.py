"""Builds a `PoolView` from the sets of servers that share a fact."""

from msgspec.structs import replace

from plasmacloud.vmc.storage.builtin.decisions.state import PoolView, Remedy

_FACTS = {
    "linked": {"answers": True},
    "unprobed": {"answers": None},
    "poorly_connected": {"well_connected": False},
    "interrupted": {"remedy": Remedy.WAIT},
    "reconnectable": {"remedy": Remedy.RECONNECT},
    **{fact: {fact: True} for fact in ("failing", "excused", "well_connected", "outdated", "expected", "kept_power")},
}


def amended(view: PoolView, *, alive=None, host_reaches=None, **changes) -> PoolView:
    """Return the view with these fields. A fact that is given holds only for the servers that it names."""
    for field, values in {"address": alive, "host_reaches": host_reaches}.items():
        if values is not None:
            view = view.with_peers(view.peers, **{field: getattr(view.peer(""), field)})
            for name, value in values.items():
                view = view.with_peers([name], **{field: value})
    for fact in changes.keys() & _FACTS.keys():
        ((field, value),) = _FACTS[fact].items()
        before = [name for name, peer in view.peers.items() if getattr(peer, field) is value]
        view = view.with_peers(before, **{field: getattr(view.peer(""), field)})
        view = view.with_peers(changes.pop(fact), **_FACTS[fact])
    return replace(view, **changes)
