"""Reads what a pool needs from a ``ceph.conf`` and a keyring."""

import configparser
import re
from typing import Final

from plasmacloud.base.errors import ConfigError

_PORTABLE: Final = re.compile(r"fsid|mon_host|ms_\w+|cephx_\w+|rbd_default_data_pool")
"""The options that mean the same on every host. Others name local files, or could weaken the fence."""
_PLAIN: Final = re.compile(r"[\w .,:/\[\]-]*")
_KEY: Final = re.compile(r"[A-Za-z0-9+/]{38,}={0,2}")


def read_keyring(text: str, user: str = "") -> tuple[str, str]:
    """Return the ID and the key of ``user``, or of the keyring's only user. Raises `ConfigError`."""
    sections = _parse(text, "the keyring")
    keys = {name[len("client.") :]: it.get("key", "") for name, it in sections.items() if name.startswith("client.")}
    if not keys:
        raise ConfigError("the keyring has no [client.NAME] section", hint="write one with `ceph auth get client.NAME`")
    user = user.removeprefix("client.") or (min(keys) if len(keys) == 1 else "")
    if user not in keys:
        problem = f"has no user {user!r}" if user else "has several users"
        raise ConfigError(f"the keyring {problem}", hint=f"choose one with --ceph-user: {', '.join(keys)}")
    if not _KEY.fullmatch(keys[user]):
        raise ConfigError(f"the keyring has no valid key for client.{user}")
    return user, keys[user]


def read_client_options(text: str, user: str) -> dict[str, str]:
    """Return the options that tell a user how to reach the cluster. Raises `ConfigError`."""
    sections = _parse(text, "the Ceph configuration")
    applicable = (sections.get(name, {}) for name in ("global", "client", f"client.{user}"))
    options = {name: value for section in applicable for name, value in section.items() if _PORTABLE.fullmatch(name)}
    hint = "write one with `ceph config generate-minimal-conf`"
    if not options.get("mon_host"):
        raise ConfigError("the Ceph configuration has no mon_host", hint=hint)
    options["mon_host"] = options["mon_host"].replace(";", ",")
    for name, value in options.items():
        if not _PLAIN.fullmatch(value):
            raise ConfigError(f"the Ceph configuration has an unsupported value for {name}", hint=hint)
    return options


def _parse(text: str, what: str) -> dict[str, dict[str, str]]:
    """Parse Ceph's INI dialect, in which indentation means nothing and a space in a name equals an underscore."""
    parser = configparser.RawConfigParser(delimiters=("=",), inline_comment_prefixes=("#", ";"), strict=False)
    try:
        parser.read_string("\n".join(["[global]", *map(str.strip, text.replace("\\\n", "").splitlines())]))
    except configparser.Error:
        raise ConfigError(f"{what} is not in Ceph's INI format") from None  # The parser's message may quote a key.
    return {
        section: {re.sub(r"[\s_-]+", "_", name): value.strip("\"'") for name, value in parser.items(section)}
        for section in parser.sections()
    }
