"""The file that says what a machine is there for: a few facts about it, and a table for each role that it has.

::

    name = "n1"
    address = "10.0.0.1"

    [store]
    [host]
    memory = "48GiB"

The keys of a table are the flags of the command that the role runs; who knows the commands checks them (`Mistake`).
"""

import difflib
import re
import socket
import tomllib
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.files.text_file import decode_text
from plasmacloud.base.tls import TlsFiles
from plasmacloud.base.units import parse_size
from plasmacloud.cluster.toml_lines import line_numbers

DEFAULT_FILE: Final = Path("/etc/plasma/server.toml")
DEFAULT_DATA: Final = "/var/lib/plasma"
_NAME: Final = re.compile(r"[A-Za-z0-9](?:[A-Za-z0-9._-]{0,61}[A-Za-z0-9])?")
_AT: Final = re.compile(r"(.*) - at `\$\.?([\w-]*).*`", re.DOTALL)


class MachineConfig(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, rename="kebab"):
    """Without the roles. Empty text: not given."""

    name: str = msgspec.field(default_factory=lambda: socket.gethostname().partition(".")[0])
    """Of this machine; no other may have it."""
    address: str = "127.0.0.1"
    """Where the other machines reach it: a name or an IP address, without a port."""
    data_dir: str = DEFAULT_DATA
    """Everything that it keeps."""
    pki: str = ""
    """Directory with ``ca.crt``, ``NAME.crt`` and ``NAME.key``: all servers speak TLS."""
    endpoints: tuple[str, ...] = ()
    """Members of the store, to begin with."""
    insecure: bool = False
    """The network is safe for what crosses it in plain text."""
    logs: Literal["auto", "journal", "files"] = "auto"
    log_size: str = "50MiB"
    """Limit for the log of each role, in files."""

    @property
    def directory(self) -> Path:
        """``data_dir``."""
        return Path(self.data_dir)

    @property
    def run_dir(self) -> Path:
        """Of the supervisor."""
        return self.directory / "server"

    @property
    def endpoints_file(self) -> Path:
        """The members of the store as they are now."""
        return self.run_dir / "endpoints"

    @property
    def tls(self) -> TlsFiles | None:
        """This machine's certificate, as a server and as a client."""
        return TlsFiles.of(Path(self.pki), self.name) if self.pki else None

    @property
    def scheme(self) -> str:
        """Of the URLs of its servers."""
        return "https" if self.pki else "http"


Roles = Mapping[str, Mapping[str, Any]]
"""What the file says about each role, by name."""


class Mistake(NamedTuple):
    """``where``: table and key."""

    where: tuple[str, ...]
    what: str


def read_machine(file: Path, check: Callable[[Roles], Iterable[Mistake]]) -> tuple[MachineConfig, Roles]:
    """The machine and its roles, which ``check`` knows. Raises `ConfigError` that names every mistake with its line."""
    try:
        text = decode_text(file.read_bytes())
    except OSError as error:
        hint = "plasma cluster init, or join, makes it; plasma server --example shows one"
        raise ConfigError(f"cannot read {file}: {error.strerror}", hint=hint) from error
    try:
        values = tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(f"{file}: {error}") from error
    facts = {key: value for key, value in values.items() if not isinstance(value, dict)}
    roles = {key: value for key, value in values.items() if isinstance(value, dict)}
    mistakes = []
    while True:  # one mistake after the other, until what is left is right
        try:
            machine = msgspec.convert(facts, MachineConfig)
            break
        except msgspec.ValidationError as error:
            key, what = _explain(str(error))
            mistakes.append(Mistake((key,), what))
            del facts[key]
    mistakes += [*_check(machine, facts), *check(roles)]
    if mistakes:
        raise _refusal(mistakes, text, file)
    return machine, roles


def _refusal(mistakes: list[Mistake], text: str, file: Path) -> ConfigError:
    """All mistakes, in the order of their lines."""
    lines = line_numbers(text)
    placed = sorted(
        (lines.get(mistake.where) or lines.get(mistake.where[:1]) or 0, mistake.what) for mistake in mistakes
    )
    told = [f"{file}:{line}: {what}" if line else f"{file}: {what}" for line, what in placed]
    return ConfigError("\n".join(told), hint="plasma server --example shows a file with all keys")


def unknown(key: str, known: list[str]) -> str:
    """What to say of a key that does not exist."""
    close = difflib.get_close_matches(key, known, n=1)
    return f"there is no {key!r}; {f'did you mean {close[0]!r}?' if close else 'known are ' + ', '.join(sorted(known))}"


def _explain(error: str) -> tuple[str, str]:
    """The key, and what is wrong with it."""
    if found := re.search(r"unknown field `(.*)`", error):
        return found[1], unknown(found[1], [field.encode_name for field in msgspec.structs.fields(MachineConfig)])
    found = _AT.fullmatch(error)
    assert found is not None, error
    return found[2], f"{found[2]}: {found[1][:1].lower()}{found[1][1:]}"


def _check(machine: MachineConfig, given: Mapping[str, Any]) -> list[Mistake]:
    """What types do not say."""
    mistakes = []
    if not _NAME.fullmatch(machine.name):
        mistakes.append(Mistake(("name",), f"name: {machine.name!r} has to be letters, digits, '.', '_' and '-'"))
    if not machine.address or (re.search(r"[\s/]|^.+:\d+$", machine.address) and machine.address.count(":") < 2):
        mistakes.append(Mistake(("address",), f"address: {machine.address!r} has to be a name or an address, no port"))
    elif machine.address in ("0.0.0.0", "::"):
        mistakes.append(Mistake(("address",), "address: the one where the other machines reach this one"))
    for key, value in (("data-dir", machine.data_dir), ("pki", machine.pki)):
        if key in given and not Path(value).is_absolute():
            mistakes.append(Mistake((key,), f"{key}: {value!r} has to begin with /"))
    try:
        parse_size(machine.log_size)
    except ConfigError as error:
        mistakes.append(Mistake(("log-size",), f"log-size: {error}"))
    return mistakes
