"""Trims console logs, and removes the files and TAP interfaces that guests have left behind."""

from collections.abc import Collection, Mapping

import msgspec

from plasmacloud.client import KeyValue
from plasmacloud.vmc.host.agent import console_log
from plasmacloud.vmc.host.agent.bridge_nics import remove_unused_taps
from plasmacloud.vmc.host.agent.plugged_devices import stem_of
from plasmacloud.vmc.host.data_dir import DataDir, file_stem
from plasmacloud.vmc.host.guest_files import remove_leftovers
from plasmacloud.vmc.host.protocol import GuestView
from plasmacloud.vmc.model.records import VMS, VmSpec, decode_record


def clean_up(
    data_dir: DataDir, records: Mapping[str, KeyValue], guests: Collection[GuestView], busy: Collection[str]
) -> None:
    """Clean up after all VMs except the ``guests`` and the ``busy`` ones, which may be starting. Raises `OSError`.

    A console log stays for as long as its VM exists. Seed disks may hold secrets, so they go when the guest does.
    """
    here = {file_stem(guest.vm, guest.uuid) for guest in guests}
    runs = set(map(stem_of, guests))
    starting = tuple(f"{vm}-" for vm in busy)
    logs = {file.stem for file in data_dir.vms.glob("*.console")}
    console_log.tidy(data_dir.vms, here | {stem for stem in logs - here if _vm_exists(records, stem)})
    remove_unused_taps(data_dir.vms, here, starting)
    remove_leftovers(data_dir, runs, starting)
    for file in (*data_dir.vms.glob("*.seed"), *data_dir.vms.glob("*.acpi")):
        if file.stem not in runs and not file.name.startswith(starting):
            file.unlink(missing_ok=True)


def _vm_exists(records: Mapping[str, KeyValue], stem: str) -> bool:
    try:
        spec = decode_record(records[VMS + stem.rpartition("-")[0]].value, VmSpec)
    except KeyError:
        return False
    except (UnicodeError, msgspec.MsgspecError):
        return True
    return file_stem(spec.name, spec.uuid) == stem
