"""Translation of an etcd command line or configuration file into the flags of ``plasma chainfire serve``.

Most of etcd's flags are ordinary options or aliases of that command. This module handles the rest: Go's syntax for
switches, flags that have no effect in ChainFire, ``--config-file``, and the flags that take lists of URLs.
"""

import re
import shlex
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import click

from plasmacloud.base.address import Address, is_loopback, parse_address
from plasmacloud.base.errors import ConfigError

IGNORED_KEY: Final = "chainfire.ignored_flags"
"""The key in ``click.Context.meta`` of the flags that were given and have no effect."""

IGNORED_SWITCHES: Final = frozenset(
    {
        "enable-grpc-gateway",
        "enable-pprof",
        "enable-v2",
        "experimental-compact-hash-check-enabled",
        "experimental-enable-lease-checkpoint",
        "experimental-enable-lease-checkpoint-persist",
        "experimental-initial-corrupt-check",
        "initial-election-tick-advance",
        "peer-client-cert-auth",
        "pre-vote",
        "socket-reuse-address",
        "strict-reconfig-check",
    }
)
IGNORED_OPTIONS: Final = frozenset(
    {
        "backend-batch-interval",
        "backend-batch-limit",
        "feature-gates",
        "log-outputs",
        "logger",
        "max-snapshots",
        "max-wals",
        "metrics",
        "snapshot-count",
    }
)
_SECTIONS: Final = {"client-transport-security": "", "peer-transport-security": "peer-"}
_UNUSED_DEFAULTS: Final = ("proxy-", "discovery-fallback", "self-signed-cert-validity")
"""Settings of etcd's sample file that matter only with a proxy, discovery or automatic certificates."""
_VARIABLE: Final = re.compile(r"^\s*(?:export\s+)?ETCD_([A-Z0-9_]+)=(.*)$", re.MULTILINE)
_TRUE, _FALSE = ("true", "t", "1"), ("false", "f", "0")


class EtcdStyleCommand(click.Command):
    """A command that also accepts etcd's way of writing its flags."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        switches = {name for each in self.params if getattr(each, "is_flag", False) for name in each.opts}
        translated, ctx.meta[IGNORED_KEY] = translate(_with_config_file(args), switches)
        return super().parse_args(ctx, translated)


def translate(args: Sequence[str], switches: Collection[str]) -> tuple[list[str], list[str]]:
    """Return the arguments as click expects them, and the flags that were dropped because they have no effect."""
    kept: list[str] = []
    ignored: list[str] = []
    words = iter(args)
    for word in words:
        flag, equals, value = word.partition("=")
        name = flag[2:] if flag.startswith("--") else ""
        if name in IGNORED_SWITCHES or name in IGNORED_OPTIONS:
            ignored.append(flag)
            if name in IGNORED_OPTIONS and not equals:
                next(words, None)
        elif word == "--log-level=warn":
            kept.append("--log-level=warning")
        elif equals and flag in switches:
            if value.lower() not in (*_TRUE, *_FALSE):
                raise click.UsageError(f"{flag} takes true or false, not {value!r}.")
            kept = [other for other in kept if other != flag] + [flag] * (value.lower() in _TRUE)
        else:
            kept.append(word)
    return kept, ignored


def _with_config_file(args: list[str]) -> list[str]:
    """Put the settings of ``--config-file`` before the other arguments, which therefore take precedence."""
    for at, word in enumerate(args):
        flag, equals, path = word.partition("=")
        if flag == "--config-file" and (equals or at + 1 < len(args)):
            return [*read_config_file(Path(path if equals else args[at + 1]).expanduser()), *args]
    return args


def read_config_file(path: Path) -> list[str]:
    """Return the flags for an etcd configuration: a YAML file, or a file of ``ETCD_NAME=value`` lines.

    Settings that are empty, false, off or 0 select etcd's default, and are left out. Raises `ConfigError`.
    """
    from yaml import YAMLError

    from plasmacloud.base.files.documents import load_yaml
    from plasmacloud.base.files.text_file import read_text_file

    text = read_text_file(path)
    try:
        if variables := _VARIABLE.findall(text):
            settings: Any = {
                name.lower().replace("_", "-"): " ".join(shlex.split(value, comments=True)) for name, value in variables
            }
        else:
            settings = load_yaml(text)
    except (ValueError, YAMLError) as error:
        raise ConfigError(f"{path} is not a valid etcd configuration: {error}") from error
    if not isinstance(settings, dict):
        raise ConfigError(
            f"{path} is not an etcd configuration", hint="give etcd's YAML file, or ETCD_NAME=value lines"
        )
    return [
        f"--{name}={value}"
        for name, value in _flatten(settings)
        if value.lower() not in ("", "0", "false", "off") and not name.startswith(_UNUSED_DEFAULTS)
    ]


def _flatten(settings: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, str]]:
    for name, value in settings.items():
        if name in _SECTIONS and isinstance(value, dict):
            yield from _flatten(value, _SECTIONS[name])
        elif value is not None:
            yield f"{prefix}{name}", ",".join(map(str, value)) if isinstance(value, list) else str(value)


def split_list(values: str | Sequence[str]) -> list[str]:
    """Return the items of one or several comma-separated lists."""
    text = values if isinstance(values, str) else ",".join(values)
    return [item for part in text.split(",") if (item := part.strip())]


def listen_urls(flag: str, urls: str, *, has_tls: bool) -> list[tuple[Address, bool]]:
    """Return the address of each URL and whether it uses TLS. Raises `ConfigError` if TLS is not configured for one.

    URLs with TLS come first, and among equals those that other machines can reach.
    """
    found = [(parse_address(url, what=flag), url.startswith("https://")) for url in split_list(urls)]
    if not has_tls and any(secure for _, secure in found):
        side = "--peer-" if "peer" in flag else "--"
        raise ConfigError(
            f"{flag} has an https URL, but there is no certificate for it",
            hint=f"add {side}cert-file, {side}key-file and {side}trusted-ca-file, or --tls DIR",
        )
    return sorted(found, key=lambda each: (not each[1], is_loopback(each[0].host)))


def main_address(flag: str, listeners: Sequence[tuple[Address, bool]], *, has_tls: bool) -> str:
    """Return the first of `listen_urls`. Raises `ConfigError` if a certificate is configured and no URL uses it."""
    address, secure = listeners[0]
    if has_tls and not secure:
        raise ConfigError(f"{flag} has no https URL, although a certificate is configured", hint="use https://")
    return str(address)


def members_to_join(initial_cluster: str, name: str, client: str) -> list[str]:
    """Return the client addresses of the other members, for ``--initial-cluster-state existing``.

    The list has only peer addresses. Every member's client port is taken to be as far from its peer port as this
    member's is. Raises `ConfigError` if the list does not name this member.
    """
    from plasmacloud.chainfire.state.members import found_cluster

    cluster = found_cluster(initial_cluster, "")
    offset = parse_address(client, what="--listen-client").port - cluster.member(name).peer.port
    return [str(Address(each.peer.host, each.peer.port + offset)) for each in cluster.members if each.name != name]
