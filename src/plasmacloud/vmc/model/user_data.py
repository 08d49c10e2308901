"""Reads user data as cloud-init does, to warn about what it would ignore and about what cancels the login options."""

import functools
import re
from collections.abc import Iterator, Mapping
from typing import Any, Final, NamedTuple

from plasmacloud.base.files.text_file import decode_text
from plasmacloud.vmc.model.records import CloudInit

_OTHER_FORMATS: Final = re.compile(
    r"#!|#include|#cloud-(boothook|config-)|#part-handler|## template:|#ps1|rem cmd|<(powershell|script)>|\{.*ignition",
    re.DOTALL,
)
"""The beginnings of cloud-init's other formats, and of those for cloudbase-init and Ignition."""
_MAX_ALIASES: Final = 20
"""Nested YAML merge keys take exponential time, so a document with more aliases beside them is not examined."""


class UserData(NamedTuple):
    """The keys of a ``#cloud-config`` document, or the reason why cloud-init ignores the user data."""

    config: Mapping[Any, Any] = {}
    problem: str = ""

    def value(self, *path: str) -> Any:
        """Return the value below these nested keys, or None."""
        value: Any = self.config
        for key in path:
            value = value.get(key) if isinstance(value, dict) else None
        return value

    @property
    def disables_vendor_data(self) -> bool:
        return self.value("vendor_data", "enabled") is False


@functools.lru_cache(maxsize=8)
def parse_user_data(text: str) -> UserData:
    import yaml

    start = decode_text(text.encode()).lstrip().lower()
    if not start or _OTHER_FORMATS.match(start) or "mime-version:" in start[:4096]:
        return UserData()
    if not start.startswith("#cloud-config"):
        return UserData(problem="its first line is not #cloud-config")
    try:
        aliases = (token for token in yaml.scan(text) if isinstance(token, yaml.AliasToken))
        if re.search("<<|![!<]|%TAG", text) and sum(1 for _ in aliases) > _MAX_ALIASES:
            return UserData()
        config = yaml.safe_load(text) or {}
    except (yaml.YAMLError, ValueError, LookupError, AttributeError, RecursionError) as error:
        mark = getattr(error, "problem_mark", None)  # The error's own text would quote the line, and so any secret.
        where = f" in line {mark.line + 1}" if mark else ""
        return UserData(problem=f"it is not valid YAML{where}")
    if not isinstance(config, dict):
        return UserData(problem="it does not consist of `key: value` lines")
    return UserData(config)


def login_user(seed: CloudInit) -> str:
    """Return the name of the default user, or an empty string if the image chooses it."""
    data = parse_user_data(seed.user_data)
    names = (
        data.value("user"),
        data.value("user", "name"),
        seed.user,
        data.value("system_info", "default_user", "name"),
    )
    return next((name for name in names if name and isinstance(name, str)), "")


def seed_warnings(seed: CloudInit | None, vm: str) -> Iterator[str]:
    """Yield a warning for each part of the cloud-init data that will have no effect."""
    if seed is None:
        return
    data, subject = parse_user_data(seed.user_data), f"the user data of {vm}"
    if data.problem:
        yield f"cloud-init will ignore {subject}, because {data.problem}"
    if any("\xa0" in str(key) for key in data.config):
        yield f"cloud-init will ignore a key in {subject}, because its line has a non-breaking space"
    if (seed.ssh_keys or seed.password_hash) and not (seed.user or _keeps_default_user(data)):
        yield f"nobody gets the SSH keys or the password, because `users` in {subject} lacks the entry `default`"
    cancelling = {
        "allow_public_ssh_keys": seed.ssh_keys and data.value("allow_public_ssh_keys") is False,
        "disable_root": seed.ssh_keys and login_user(seed) == "root" and data.value("disable_root"),
    }
    yield from (f"the key {key} in {subject} cancels its SSH keys" for key, cancels in cancelling.items() if cancels)
    for key in ("user", "password", "chpasswd", "vendor_data") if seed.user or seed.password_hash else ():
        if key in data.config:
            yield f"the key {key} in {subject} may override its guest user and password"


def _keeps_default_user(data: UserData) -> bool:
    users = data.config.get("users", "default")
    entries = users if isinstance(users, list | dict) else [users]
    names = (each.get("name", "default") if isinstance(each, dict) else each for each in entries)
    return bool(data.value("user")) or any(
        isinstance(it, str) and "default" in re.split(r"\s*,\s*", it) for it in names
    )
