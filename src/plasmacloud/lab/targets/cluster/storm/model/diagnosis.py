"""What the status must say about each fault, and what it must never say. The reports are those of ``/v1/status``."""

from collections.abc import Collection, Mapping
from typing import Any, Final, NamedTuple

Report = Mapping[str, Any]


class Diagnosis(NamedTuple):
    """The kinds of cause that describe a fault correctly. If the cluster ``may_repair`` it, a green status does too."""

    kinds: tuple[str, ...]
    may_repair: bool = False


_CUT_OFF: Final = ("link", "unreachable")
_FAULTS_BY_DIAGNOSIS: Final = {
    Diagnosis(("unreachable",)): "power-cut freeze-machine",
    Diagnosis(_CUT_OFF): "link-down link-one-way link-dying cable-replug",
    Diagnosis(("link",)): "link-partial switch-reboot uplink-down",
    Diagnosis((*_CUT_OFF, "packet-loss")): "link-flapping link-lossy",
    Diagnosis(("mtu",)): "mtu-black-hole",
    Diagnosis(("clock",)): "wrong-clock wrong-clock-at-boot",
    Diagnosis(("certificate",), may_repair=True): "expired-certificate",
    Diagnosis(("drive",)): "disk-error system-disk-read-only",
    Diagnosis(("space", "drive")): "disk-full system-disk-full",
    Diagnosis(("slow-drive", "drive")): "disk-stall system-disk-stall",
    Diagnosis(("role",)): "kill-store kill-pool kill-keeper kill-service kill-all-pools kill-all-stores "
    "kill-supervisor broken-agent broken-qemu",
    Diagnosis(("role",), may_repair=True): "freeze-store freeze-pool freeze-keeper freeze-service freeze-agent "
    "kill-agent crashing-keeper kill-storage-worker freeze-storage-worker kill-rbd-server freeze-rbd-server",
}
DIAGNOSES: Final = {name: it for it, names in _FAULTS_BY_DIAGNOSIS.items() for name in names.split()}
"""The other faults leave no machine to ask, or damage a guest, a file or Ceph instead of a machine."""


def missed_fault(report: Report, fault: str, machines: Collection[str]) -> str:
    """Return a problem unless the report names one of the faulty machines, with the right kind of fault."""
    expected, causes = DIAGNOSES[fault], report["causes"]
    is_named = any(it["machine"] in machines and it["kind"] in expected.kinds for it in causes)
    if is_named or (expected.may_repair and report["may_die"] and not causes):
        return ""
    wanted = f"{' or '.join(expected.kinds)} on {' or '.join(machines)}"
    return f"during {fault}, the status names {_named(causes) or 'nothing'} instead of {wanted}: {report['sentence']}"


def false_blame(report: Report, suspects: Collection[str]) -> str:
    """Return a problem if the report blames a machine that has had no fault."""

    def is_justified(cause: Report) -> bool:  # Neither a lossy path nor two clocks show which end is at fault.
        names_peer = cause["kind"] in ("packet-loss", "clock") and not set(cause["says"].split()).isdisjoint(suspects)
        return names_peer or cause["machine"] in suspects

    blamed = [it for it in report["causes"] if not is_justified(it)]
    faulty = ", ".join(sorted(suspects)) or "no machine"
    return f"the status names {_named(blamed)} after faults on {faulty}: {blamed[0]['says']}" if blamed else ""


def false_green(report: Report, down: Collection[str]) -> str:
    """Return a problem if the report is green although these guests are down."""
    return (
        f"the status says {report['sentence']!r} while {', '.join(down)} is down" if down and report["may_die"] else ""
    )


def _named(causes: Collection[Report]) -> str:
    return ", ".join(f"{it['kind']} on {it['machine']}" for it in causes)
