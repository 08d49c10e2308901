"""The errors of requests about VMs."""

import difflib
from collections.abc import Iterable
from typing import TYPE_CHECKING

from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.identity.projects import project_of, short_name

if TYPE_CHECKING:
    from plasmacloud.vmc.model.records import VmSpec


class VmError(PlasmaError):
    """A request about a VM was refused. Nothing has changed."""

    exit_code = ExitCode.NOT_EXECUTED


class BadName(VmError):
    """The name is not a valid VM name."""

    exit_code = ExitCode.USAGE


class NoSuchVm(VmError):
    """There is no VM of this name."""

    exit_code = ExitCode.FAILED


class NoSuchDevice(VmError):
    """The VM has no disk or NIC of this name."""

    exit_code = ExitCode.FAILED


class NoSuchHost(VmError):
    """There is no host of this name."""

    exit_code = ExitCode.FAILED


class NameTaken(VmError):
    """A VM of this name exists, or is still being deleted."""


class NoSuchPool(VmError):
    """No pool of this name is online."""


class NoSuchImage(VmError):
    """The pool has no such image."""


class UnbootableImage(VmError):
    """A VM with this image would never get past its firmware."""


class VmRuns(VmError):
    """The operation requires a stopped VM."""


class VmStopped(VmError):
    """The operation requires a running VM."""


class QuotaExceeded(VmError):
    """The request needs more than the quota of its project leaves."""


class TooLarge(VmError):
    """No host of the cluster could run a VM of this size."""


class NotAllowedInProject(VmError):
    """The request reaches outside the VM's project, and a cluster administrator has not allowed that."""


class NoSuchProject(VmError):
    """The VM's project does not exist, or its limits cannot be read."""


class Busy(VmError):
    """The write kept conflicting with concurrent changes."""


PURGE, NO_UNDO = "--purge", "--no-undo"


class CannotUndo(VmError):
    """The data that a request destroys cannot be kept. The request needs the command-line ``option``."""

    def __init__(self, vm: str, why: str, option: str) -> None:
        super().__init__(
            f"the current data of {vm} cannot be kept for an undo: {why}",
            hint=f"to lose that data permanently, repeat the request with {option}",
        )


def no_such_vm(name: str, names: Iterable[str]) -> NoSuchVm:
    """Build the error for an unknown VM, with a spelling suggestion from the same project."""
    own = {short_name(each): each for each in names if project_of(each) == project_of(name)}
    close = [own[each] for each in difflib.get_close_matches(short_name(name), own, n=1)]
    return NoSuchVm(f"there is no VM {name!r}", hint=f"did you mean {close[0]!r}?" if close else "see `plasma vm list`")


def no_such_host(name: str, names: Iterable[str]) -> NoSuchHost:
    """Build the error for an unknown host, with a spelling suggestion."""
    close = difflib.get_close_matches(name, names, n=1)
    hint = f"did you mean {close[0]!r}?" if close else "see `plasma host list`"
    return NoSuchHost(f"there is no host {name!r}", hint=hint)


def staging_only(name: str) -> VmError:
    """Return the error for a request to use a staging VM."""
    return VmError(f"{name} only holds the copy of an unfinished move between pools", hint="see `plasma task list`")


def refuse_if_protected(spec: "VmSpec") -> None:
    """Raise `VmError` if the VM's data must not be destroyed. The staging copy of a move is never protected."""
    if spec.deletion_protection and not spec.staging:
        raise VmError(
            f"{spec.name} has deletion protection",
            hint=f"turn it off first: plasma vm set {spec.name} --no-deletion-protection",
        )


class NotPrimary(VmError):
    """The VM is replicated, and this site is not in charge of it."""


def check_writable(spec: "VmSpec") -> None:
    """Raise `NotPrimary` for a replicated VM of which this site is not in charge."""
    if spec.site is not None and not spec.site.is_writable:
        raise NotPrimary(
            f"{spec.name} cannot be started or changed, because its role at this site is {spec.site.role}",
            hint="it may be running at the other site; see `plasma site status`",
        )
