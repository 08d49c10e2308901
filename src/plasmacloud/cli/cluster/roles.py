"""Validation of role configurations against their commands' flags, and building of the roles' command lines."""

import os
import shlex
import sys
from collections.abc import Sequence
from functools import partial
from itertools import chain, pairwise, product, starmap
from pathlib import Path

import click
import msgspec

from plasmacloud.base import failure_timeouts
from plasmacloud.base.address import parse_address
from plasmacloud.base.errors import ConfigError, reported_as
from plasmacloud.base.files.text_file import expand_path
from plasmacloud.cli.common.command_flags import find_mistakes, flags_of, to_arguments, to_environment
from plasmacloud.cli.common.lazy import Lazy
from plasmacloud.cluster.encryption import data_directories, require_encryption
from plasmacloud.cluster.machine_config import MachineConfig, Roles, read_machine, unknown
from plasmacloud.cluster.roles import (
    ESSENTIAL,
    KINDS,
    ON_EVERY_MACHINE,
    STORE_PORT,
    Flags,
    RoleKind,
    address_of,
    liveness_of,
    url_of,
)
from plasmacloud.cluster.supervisor.keeper_view import has_no_guests, waits_for_slow_guests
from plasmacloud.cluster.supervisor.supervisor import SLOW_GUESTS_S, Role, peer_wait_s
from plasmacloud.cluster.systemd import drop_in_text


def read_server(file: Path) -> tuple[MachineConfig, list[Role]]:
    """Read a machine's configuration and roles. Raises `ConfigError` listing every mistake with its line."""
    machine, given = read_machine(file, lambda roles: chain.from_iterable(starmap(_find, roles.items())))
    if not given:
        raise ConfigError(f"{file}: no role is configured", hint=f"add a table per role: [{'], ['.join(KINDS)}]")
    if not machine.endpoints:
        own = given.get("store", {}).get("listen-client") or address_of(machine, STORE_PORT)
        machine = msgspec.structs.replace(machine, endpoints=(own,))
    if "backup" in given:
        given = {**given, "backup": {"machine-config": str(file.absolute()), **given["backup"]}}
    if "to" in given.get("backup", {}):  # Users back up and restore their VMs in the destination of the schedule.
        shared = {
            f"backup-{key}": it
            for key, it in given["backup"].items()
            if key in ("to", "key-file", "s3-credentials", "unencrypted")
        }
        given = {name: {**shared, **it} if name in ("api", "console") else it for name, it in given.items()}
    roles = make_roles(machine, {ON_EVERY_MACHINE: {}, **given})
    if machine.require_encryption:
        require_encryption([machine.directory, *data_directories(role.argv for role in roles)])
    return machine, roles


def check_notify_urls(roles: Sequence[Role]) -> None:
    """Raise `ConfigError` for a URL that the notifier would refuse. Such a URL must not prevent a machine's start."""
    from plasmacloud.common.http_api.http_client import parse_url

    for role, (key, variable) in product(roles, (("webhook", "WEBHOOKS"), ("heartbeat", "HEARTBEAT"))):
        for url in role.environment.get(f"PLASMA_NOTIFY_{variable}", "").split():
            parse_url(url, what=f"notify: {key}")


def make_roles(machine: MachineConfig, given: Roles) -> list[Role]:
    """Build the configured roles in start order."""
    roles = []
    timeouts = {failure_timeouts.VARIABLE: machine.min_failure_timeout} if machine.min_failure_timeout else {}
    for name, kind in KINDS.items():
        if name not in given:
            continue
        flags = {**kind.flags(machine, given[name]), **given[name]}
        shown = {flag: value for flag, value in flags.items() if flag not in kind.secret}
        hidden = {flag: value for flag, value in flags.items() if flag in kind.secret}
        roles.append(
            Role(
                name=name,
                argv=_argv(kind, shown),
                equivalent_argv=_argv(kind, _as_founder(shown)) if name == "store" else (),
                environment=to_environment(kind.words, _command(kind), hidden) | timeouts,
                test=kind.test(machine, flags),
                stops_within_s=kind.stops_within_s(flags),
                liveness_probe=liveness_of(name, machine, flags),
                is_essential=name in ESSENTIAL,
                has_guests=name == "host",
                needs_time=partial(waits_for_slow_guests, Path(str(flags["data-dir"]))) if name == "host" else None,
                is_idle=partial(has_no_guests, Path(str(flags["data-dir"]))) if name == "host" else None,
                trial_flags=("--hold-cluster-version",) if name == "store" else (),
                wrapper=_wrapper(name),
                metrics=f"{url_of(flags, kind.page)}/metrics" if kind.page else "",
            )
        )
    return roles


def _argv(kind: RoleKind, flags: Flags) -> tuple[str, ...]:
    return sys.executable, "-m", "plasmacloud", *kind.words, *to_arguments(_command(kind), flags)


def _as_founder(flags: Flags) -> Flags:
    """Return the flags that a running store had before `plasma cluster init` replaced ``bootstrap`` with ``join``."""
    return dict(("bootstrap", True) if flag == "join" else (flag, value) for flag, value in flags.items())


def _wrapper(role: str) -> tuple[str, ...]:
    """Return the command in ``PLASMA_WRAP_ROLE``, through which the lab observes a role's disk writes.

    The command is put in front of the role's command line, and must ``exec`` it.
    """
    variable = f"PLASMA_WRAP_{role.upper()}"
    with reported_as(ConfigError, f"{variable} is not a valid command line", ValueError):
        return tuple(shlex.split(os.environ.get(variable, "")))


def unit_drop_in(roles: Sequence[Role]) -> str:
    """Return the systemd settings for these roles: the mounts to wait for, and the time to stop.

    systemd stops a unit whose required mount disappears, so a role's drive is required only if that role would take
    an empty mount point for a new installation. The backup folder is left out, so a dead share delays no boot.
    """

    def directories(*flags: str, of: Sequence[Role] = roles) -> list[str]:
        given = [value for role in of for flag, value in pairwise(role.argv) if flag in flags]
        return [path for path in dict.fromkeys(map(os.path.expanduser, given)) if path.startswith("/")]

    stops_within_s = sum(role.stops_within_s for role in roles) + peer_wait_s(roles) + SLOW_GUESTS_S
    drives = [value.partition(":")[2] for role in roles for flag, value in pairwise(role.argv) if flag == "--drive"]
    optional = [*directories("--data-dir"), *drives]
    unguarded = [it for it in roles if it.name == "network" or (it.name == "store" and "--join" not in it.argv)]
    required = [*directories("--run-dir"), *directories("--data-dir", of=unguarded)]
    return drop_in_text(required, optional, stops_within_s=stops_within_s)


def _find(name: str, given: Flags) -> list[str]:
    """Return the mistakes in one role's table."""
    if name not in KINDS:
        return [unknown(name, [*KINDS])]
    command = _command(KINDS[name])
    known = [key for key in flags_of(command) if key not in ("config", "help")]
    mistakes = [f"{name}: {unknown(key, known)}" for key in given if key not in known]
    there = {key: value for key, value in given.items() if key in known}
    mistakes += [f"{name}: {key}: {what}" for key, what in find_mistakes(command, there)]
    for key, value in there.items():
        if name == "backup" and key == "to":
            try:
                expand_path(str(value))
            except ConfigError as error:
                mistakes.append(f"{name}: {key}: {error}")
        if key.startswith("listen") and isinstance(value, str):
            try:
                parse_address(value, what=f"{name}: {key}:")
            except ConfigError as error:
                mistakes.append(str(error))
    return mistakes


def _command(kind: RoleKind) -> click.Command:
    return Lazy(kind.path, "").load()
