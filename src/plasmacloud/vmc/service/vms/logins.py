"""Reads the keys and the password of a guest, and decides how a change to its cloud-init data reaches it."""

import re
import time
from collections.abc import Callable
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from plasmacloud.base.errors import ConfigError
from plasmacloud.vmc.controller.migration import was_booted
from plasmacloud.vmc.model.cloud_init import SshKey, describe_key, digest, has_other_files, with_ssh_keys
from plasmacloud.vmc.model.inventory import Vm
from plasmacloud.vmc.model.records import CloudInit, LoginChanges, RunState, VmSpec, next_serial
from plasmacloud.vmc.model.user_data import login_user, parse_user_data

APPLYING: Final = "the guest agent is applying the change"
APPLIED: Final = "the guest has applied the change"
_FINGERPRINT: Final = re.compile(r"SHA256:[A-Za-z0-9+/]{43}")
_MAX_REMOVED_KEYS: Final = 256


class GuestLogin(msgspec.Struct, frozen=True, kw_only=True):
    """How to log in to a guest. ``user`` is null if the image chooses it. ``state`` describes the latest change."""

    user: str | None
    ssh_keys: list[SshKey]
    has_password: bool
    state: str


def login_of(vm: Vm, seed: CloudInit | None) -> GuestLogin:
    seed = seed or CloudInit(user_data="")
    keys = [describe_key(key) for key in seed.ssh_keys or ()]
    return GuestLogin(
        user=login_user(seed) or None, ssh_keys=keys, has_password=bool(seed.password_hash), state=login_state(vm)
    )


def login_state(vm: Vm) -> str:
    """Describe whether the guest has the latest change of its keys or password. Without a change, return ""."""
    login, guest, report = vm.spec and vm.spec.login, vm.guest, vm.current_report
    if not login:
        return ""
    later = "the guest gets the change at its next start"
    if report is None or report.state is RunState.ENDED:
        return later
    if guest.login_serial == login.serial and not guest.login_problem:
        return APPLIED
    if guest.login_serial != login.serial and guest.agent and report.state is RunState.RUNNING:
        return APPLYING
    why = guest.login_problem or "no guest agent answers"
    is_on_seed_disk = vm.owner is not None and was_booted(vm.owner) and report.started_ns // 10**6 > login.serial
    return (
        f"the guest has started with the change, but has not confirmed it: {why}"
        if is_on_seed_disk
        else f"{later}: {why}"
    )


class LoginEdit(NamedTuple):
    """Explicit requests about a guest's login. Only these take a password away from the guest."""

    add_keys: tuple[str, ...] = ()
    remove_keys: tuple[str, ...] = ()
    sets_password: bool = False
    removes_password: bool = False

    def removed_from(self, seed: CloudInit | None) -> list[str]:
        """Return the fingerprints of `remove_keys`, which are keys, fingerprints or comments. Raises `ConfigError`."""
        if len(self.remove_keys) > _MAX_REMOVED_KEYS:
            raise ConfigError(f"a request can remove at most {_MAX_REMOVED_KEYS} SSH keys")
        stored, fingerprints = _keys_of(seed).values(), []
        for text in self.remove_keys:
            if named := [key.fingerprint for key in stored if text and key.comment == text]:
                if len(named) > 1:
                    raise ConfigError(f"{len(named)} SSH keys have this comment", hint="name one by its fingerprint")
                fingerprints += named
            elif _FINGERPRINT.fullmatch(text):
                fingerprints.append(text)
            elif " AAAA" in text:
                fingerprints.append(describe_key(text).fingerprint)
            else:
                raise ConfigError("no SSH key has this comment or fingerprint", hint="see `plasma vm key list`")
        return fingerprints

    def applied_to(self, seed: CloudInit | None) -> CloudInit:
        if seed is None and not self.add_keys:
            raise ConfigError("this VM has no cloud-init data, so only its guest knows its keys and passwords")
        removed = self.removed_from(seed)
        keys = {describe_key(line).fingerprint: line for line in (*((seed and seed.ssh_keys) or ()), *self.add_keys)}
        seed = with_ssh_keys(seed, (line for fingerprint, line in keys.items() if fingerprint not in removed))
        return replace(seed, password_hash=msgspec.UNSET) if self.removes_password else seed


def with_seed(
    spec: VmSpec, old: CloudInit | None, new: CloudInit, edit: LoginEdit, warn: Callable[[str], None]
) -> VmSpec:
    """Return the spec for new data. `login_script` gives the guest new keys, and removes those that the data drops."""
    had, keys, removed = _keys_of(old), _keys_of(new), edit.removed_from(old)
    dropped = sorted(had.keys() - keys.keys())
    for key in sorted({*removed} - had.keys()):
        warn(f"{key} is not a stored key of {spec.name}; it is removed from the guest if it is there")
    login = spec.login
    if login and old and old.password_hash and not new.password_hash:  # A password that is merely omitted stays.
        login = replace(login, password_serial=0)
    if old is not None and (dropped or _adds_login(old, new) or any(edit)):
        if not (obstacle := _script_obstacle(spec, new)):
            login = login or LoginChanges()
            serial = next_serial(login.serial, time.time_ns())
            gone = tuple(key for key in dict.fromkeys([*login.removed_keys, *removed, *dropped]) if key not in keys)
            login = replace(login, serial=serial, removed_keys=gone[-_MAX_REMOVED_KEYS:])
            if _has_new_password(old, new) or edit.sets_password or edit.removes_password:
                login = replace(login, password_serial=serial)
        elif removed or edit.removes_password:
            raise ConfigError(f"nothing can be removed from the guest of {spec.name}: {obstacle}")
        elif dropped:
            warn(f"the guest of {spec.name} keeps the keys {', '.join(dropped)}, because {obstacle}; remove them there")
    needs_start = old is not None and (has_other_files(new, old) or (new.user or "") != (old.user or ""))
    return replace(spec, cloud_init=digest(new), login=login, seed_edits=spec.seed_edits + needs_start)


def what_needs_first_boot(spec: VmSpec, old: CloudInit, new: CloudInit) -> str:
    """Describe the part of a change that only a first boot can make, or return an empty string."""
    if (new.user or "") != (old.user or ""):
        return "a new guest user"
    if _adds_login(old, new) and (obstacle := _script_obstacle(spec, new)):
        return f"a new key or password ({obstacle})"
    return ""


def _has_new_password(old: CloudInit, new: CloudInit) -> bool:
    return bool(new.password_hash) and new.password_hash != old.password_hash


def _adds_login(old: CloudInit, new: CloudInit) -> bool:
    return _has_new_password(old, new) or bool(_keys_of(new).keys() - _keys_of(old).keys())


def _script_obstacle(spec: VmSpec, seed: CloudInit) -> str:
    """Return why the guest would not run `login_script`, or an empty string."""
    if spec.devices.guest_type == "windows":
        return "it runs Windows"
    if parse_user_data(seed.user_data).disables_vendor_data:
        return "its user data disables vendor_data"
    return ""


def _keys_of(seed: CloudInit | None) -> dict[str, SshKey]:
    return {key.fingerprint: key for key in map(describe_key, (seed and seed.ssh_keys) or ())}
