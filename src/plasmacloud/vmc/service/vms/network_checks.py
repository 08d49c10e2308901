"""Checks the networks that a VM joins against those that exist.

A name that nobody has created is an implicit network, which exists while a VM uses it. So a typing error would isolate
a VM without any sign.
"""

import re
from collections.abc import Callable
from itertools import zip_longest
from typing import TYPE_CHECKING

from plasmacloud.client import Txn
from plasmacloud.common.network_model.addresses import allocate
from plasmacloud.common.network_model.errors import NetworkError
from plasmacloud.identity.projects import project_of, relative_name, short_name
from plasmacloud.vmc.model.network_names import nics_of, uses_switch
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.service.tallies import tallies_of
from plasmacloud.vmc.service.vms.errors import VmError
from plasmacloud.vmc.service.vms.reads import read_address_space

if TYPE_CHECKING:
    from plasmacloud.client import Client


async def check_joined_networks(
    client: "Client", before: VmSpec | None, spec: VmSpec, warn: Callable[[str], None], *, is_typed: bool
) -> Txn:
    """Return the conditions under which a VM's new NICs are valid. Raises `VmError`.

    ``is_typed``: the user has named the networks, whereas a clone or a restored VM inherits them.
    """
    known = {(nic.slot, nic.network) for nic in nics_of(before)} if before else set()
    joined = [nic for nic in nics_of(spec) if uses_switch(nic) and (nic.slot, nic.network) not in known]
    txn = Txn()
    if not (joined := [nic for nic in joined if ":" not in nic.network]):  # The others have an address.
        return txn
    try:
        state, occupancy = await read_address_space(client), tallies_of(client).networks
        created = state.topology.network
        for nic in joined:
            if nic.network in created:
                hint = "use it as the VM's first network"
                raise VmError(f"{nic.name}: only the first NIC can join {nic.network}, which has a subnet", hint=hint)
            txn = allocate(state, occupancy, spec.name, nic.network).txn  # It fails if it is created meanwhile.
            if is_typed and nic.network not in occupancy.unaddressed_networks(state, project_of(nic.network)):
                own = {name for name in created if project_of(name) == spec.project}
                own.update(occupancy.unaddressed_networks(state, spec.project))
                name = relative_name(nic.network, spec.project)
                if nic.slot == 0:
                    _refuse_typo(name, [short_name(each) for each in created if each in own])
                if own:
                    others = ", ".join(sorted(map(short_name, own))[:10])
                    warn(f"{name} is a new, isolated network without other VMs; the existing networks are {others}")
    except NetworkError as error:
        raise VmError(str(error), hint=error.hint) from error
    return txn


def _refuse_typo(name: str, created: list[str]) -> None:
    for meant in (each for each in created if is_typo(name, each)):
        hint = f"did you mean {meant}? To get another network, create {name} first"
        raise VmError(f"there is no network {name}", hint=hint)


def is_typo(name: str, meant: str) -> bool:
    """Return whether one wrong, missing, extra or swapped character tells two names apart. Numbers are deliberate."""
    if re.sub(r"\d", "", name) == re.sub(r"\d", "", meant):
        return False
    same = next(at for at, pair in enumerate(zip_longest(name, meant)) if pair[0] != pair[1])
    one, other = name[same:], meant[same:]
    return one[1:] in (other, other[1:]) or one == other[1:] or one[1::-1] + one[2:] == other
