"""A machine's configuration file: a few top-level settings, and one table per role.

::

    name = "n1"
    address = "10.0.0.1"

    [store]
    [host]
    memory = "48GiB"

A table's keys are the flags of the role's command. The caller, which knows the commands, validates them.
"""

import difflib
import re
import socket
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, Final, Literal

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.files.machine_roster import roster_file
from plasmacloud.base.files.toml_file import read_toml
from plasmacloud.base.moved_hosts import parse_moves
from plasmacloud.base.tls import TlsFiles
from plasmacloud.base.units import parse_duration, parse_size
from plasmacloud.base.validation import InvalidValue, convert
from plasmacloud.cluster.links.model import Network, address_mistakes, addresses_by_network

DEFAULT_FILE: Final = Path("/etc/plasma/server.toml")
DEFAULT_DATA: Final = "/var/lib/plasma"
_NAME: Final = re.compile(r"[A-Za-z0-9](?:[A-Za-z0-9._-]{0,61}[A-Za-z0-9])?")


class MachineConfig(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, rename="kebab"):
    """The top-level settings of a machine. An empty string means that a setting is not given."""

    name: str = msgspec.field(default_factory=lambda: socket.gethostname().partition(".")[0])
    """The machine's name, unique in the cluster."""
    address: str = "127.0.0.1"
    """The host name or IP address that other machines connect to, without a port."""
    second_address: str = ""
    """The IPv4 address on a second link, which carries the traffic of a link that has failed."""
    storage_address: str = ""
    """The IPv4 address for VM disks, images and migrations. By default they use ``address``."""
    data_dir: str = DEFAULT_DATA
    """The directory for all persistent data."""
    pki: str = ""
    """The directory with ``ca.crt``, ``NAME.crt`` and ``NAME.key``. If set, all servers use TLS."""
    endpoints: tuple[str, ...] = ()
    """The initial store endpoints."""
    moved: tuple[str, ...] = ()
    """The ``OLD=NEW`` addresses of a cluster that has moved. They matter only while the store has an old one."""
    insecure: bool = False
    """Whether the network is trusted to carry unencrypted traffic."""
    logs: Literal["auto", "journal", "files"] = "auto"
    log_size: str = "50MiB"
    """The size limit for each role's log files."""
    min_failure_timeout: str = ""
    """The lower limit for the roles' leases and failure timeouts. The host's lease has its own setting."""
    require_encryption: bool = False
    """Whether the machine refuses to start or reload with a data directory, drive or ``pki`` that is not on LUKS."""

    @property
    def addresses(self) -> dict[Network, str]:
        return addresses_by_network(self.address, self.second_address, self.storage_address)

    @property
    def directory(self) -> Path:
        return Path(self.data_dir)

    @property
    def run_dir(self) -> Path:
        """The supervisor's state directory."""
        return self.directory / "server"

    @property
    def endpoints_file(self) -> Path:
        return self.run_dir / "endpoints"

    @property
    def tls(self) -> TlsFiles | None:
        """This machine's certificate files, used both as a server and as a client."""
        return TlsFiles.of(Path(self.pki), self.name) if self.pki else None

    @property
    def closed(self) -> bool:
        """Whether the machine belongs to a closed cluster, in which every port needs credentials."""
        return bool(self.pki) and roster_file(Path(self.pki, f"{self.name}.crt")).exists()

    @property
    def scheme(self) -> str:
        """The URL scheme of this machine's servers."""
        return "https" if self.pki else "http"


Roles = Mapping[str, Mapping[str, Any]]
"""The configured flags of each role, by role name."""


def read_machine(file: Path, check: Callable[[Roles], Iterable[str]]) -> tuple[MachineConfig, Roles]:
    """Read a machine's settings and roles, validating the roles with ``check``.

    Raises `ConfigError` listing every mistake.
    """
    hint = "`plasma cluster init` or `join` creates it; `plasma server --example` prints an example"
    values = read_toml(file, hint=hint)
    facts = {key: value for key, value in values.items() if not isinstance(value, dict)}
    roles = {key: value for key, value in values.items() if isinstance(value, dict)}
    mistakes = []
    while True:  # drop one invalid key at a time, to collect all mistakes
        try:
            machine = convert(facts, MachineConfig)
            break
        except InvalidValue as error:
            key, known = error.field.partition(".")[0], list(MachineConfig.__struct_encode_fields__)
            key = error.field if error.field in facts else key  # A quoted key may contain a dot.
            mistakes.append(str(error) if key in known else unknown(error.field, known))
            del facts[key]
    mistakes += [*_check(machine, facts), *check(roles)]
    if mistakes:
        listed = "\n".join(f"{file}: {mistake}" for mistake in mistakes)
        raise ConfigError(listed, hint="plasma server --example shows a file with all keys")
    return machine, roles


def unknown(key: str, known: list[str]) -> str:
    """Describe an unknown key, suggesting a close match or listing the known keys."""
    close = difflib.get_close_matches(key, known, n=1)
    advice = f"did you mean {close[0]!r}?" if close else f"the keys allowed there are {', '.join(sorted(known))}"
    return f"unknown key {key!r}; {advice}"


def _check(machine: MachineConfig, given: Mapping[str, Any]) -> list[str]:
    """Validate the constraints that the field types do not express."""
    mistakes = []
    if not _NAME.fullmatch(machine.name):
        mistakes.append(f"name: {machine.name!r} may contain only letters, digits, '.', '_' and '-'")
    if not machine.address or (re.search(r"[\s/]|^.+:\d+$", machine.address) and machine.address.count(":") < 2):
        mistakes.append(f"address: {machine.address!r} must be a host name or IP, without a port")
    elif machine.address in ("0.0.0.0", "::"):
        mistakes.append("address: must be reachable by other machines, not a wildcard")
    for key, what in address_mistakes(machine.address, machine.second_address, machine.storage_address):
        mistakes.append(f"{key}: {what}")
    for key, value in (("data-dir", machine.data_dir), ("pki", machine.pki)):
        if key in given and not Path(value).is_absolute():
            mistakes.append(f"{key}: {value!r} must be an absolute path")
    try:
        parse_moves(machine.moved)
    except ConfigError as error:
        mistakes.append(f"moved: {error}")
    for key, parse, value in (
        ("log-size", parse_size, machine.log_size),
        ("min-failure-timeout", parse_duration, machine.min_failure_timeout or "0s"),
    ):
        try:
            parse(value)
        except ConfigError as error:
            mistakes.append(f"{key}: {error}")
    return mistakes
