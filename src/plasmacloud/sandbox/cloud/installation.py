"""The files and store records that `plasma cluster init` and `join` leave, generated for a whole cloud at once.

A test compares them with those of the real commands. Certificates are also valid for 127.0.0.1, so that clients
outside the machines can use forwarded ports.
"""

import shutil
import sys
import time
from typing import Any, Final

import msgspec

from plasmacloud.base import pki, store_keys
from plasmacloud.base.files.durable_file import write_durably
from plasmacloud.base.files.machine_roster import read_roster, roster_file, write_roster
from plasmacloud.base.files.toml_file import format_toml
from plasmacloud.sandbox.cloud.plan import CloudPlan, MachinePlan
from plasmacloud.sandbox.network.base import LOOPBACK

_PREFIX: Final = store_keys.CLUSTER
RESTART_DELAY_KEY: Final = store_keys.VM_STATE + "failover/restart-delay"
AUTO_REPAIR_KEY: Final = store_keys.VM_STATE + "migration/auto-repair"
_DEBIAN_PACKAGE: Final = "/usr/lib/plasmacloud"


def install(cloud: CloudPlan, *, bootstrap: bool) -> None:
    """Write every machine's configuration, and the certificates that are missing. Raises `ConfigError`.

    With ``bootstrap``, the founder creates a new store.
    """
    if cloud.tls:
        _issue_certificates(cloud)
    for machine in cloud.machines:
        write_config(cloud, machine, bootstrap=bootstrap and machine is cloud.founder)
        _follow_package(machine)
        roster = roster_file(machine.pki / f"{machine.name}.crt")
        if cloud.is_closed and not roster.exists():
            known = [machine] if machine is cloud.founder else cloud.machines
            write_roster(roster, {_key(each): each.name for each in known})


def write_config(cloud: CloudPlan, machine: MachinePlan, *, bootstrap: bool = False) -> None:
    """Write a machine's ``server.toml``."""
    seeds = cloud.store_machines if cloud.has_static_store else (cloud.founder,)
    settings = {
        "name": machine.name,
        "address": machine.address,
        "data-dir": machine.directory,
        **({"pki": machine.pki} if cloud.tls else {"insecure": True}),
        "endpoints": [seed.store_endpoint for seed in seeds],
        **machine.settings,
    }
    defaults: dict[str, dict[str, Any]] = {}
    if not cloud.has_static_store:
        defaults["store"] = {"bootstrap": True} if bootstrap else {"join": settings["endpoints"]}
    if cloud.is_closed:
        defaults["metrics"] = {"iam": True}
        if "token-file" not in machine.roles.get("api", {}):
            defaults["api"] = {"iam": True}
        if "identity" in machine.roles:
            defaults["console"] = {"iam": True}
    tables = {role: {**defaults.get(role, {}), **keys} for role, keys in machine.roles.items()}
    machine.config.parent.mkdir(parents=True, exist_ok=True)
    write_durably(machine.config, format_toml(msgspec.to_builtins(settings | tables, enc_hook=str)).encode())


def store_records(cloud: CloudPlan) -> dict[str, str]:
    """Return the keys and values that admit the machines to the cluster, and those of the plan's settings."""
    records: dict[str, object] = {
        f"{_PREFIX}machines/{machine.name}": {
            "name": machine.name,
            "address": machine.address,
            "key": _key(machine) if cloud.tls else "",
            "roles": [role for role in machine.roles if role != "cluster"],
            "since_ns": time.time_ns(),
            **({"witness": True} if machine.witness else {}),
            **({"second_address": second} if (second := machine.settings.get("second-address")) else {}),
        }
        for machine in cloud.machines
    }
    if cloud.is_closed:
        records[f"{_PREFIX}closed"] = {}
    if cloud.restart_delay_s is not None:
        records[RESTART_DELAY_KEY] = {"delay_s": cloud.restart_delay_s}
    if cloud.auto_repair is not None:
        records[AUTO_REPAIR_KEY] = cloud.auto_repair
    return {key: msgspec.json.encode(value).decode() for key, value in records.items()}


def admits_all(cloud: CloudPlan, machine: MachinePlan) -> bool:
    """Return whether a machine's servers accept connections from all machines of the cloud."""
    if not cloud.is_closed:
        return True
    roster = read_roster(roster_file(machine.pki / f"{machine.name}.crt"))
    return {each.name for each in cloud.machines} <= set(roster.values())


def _follow_package(machine: MachinePlan) -> None:
    """Let a machine run the Debian package itself. An installed one would copy the release and stay on that copy."""
    release = machine.run_dir / "release"
    if sys.prefix == _DEBIAN_PACKAGE and machine.python == sys.executable and not release.is_symlink():
        machine.run_dir.mkdir(mode=0o700, exist_ok=True)
        release.symlink_to(sys.prefix)


def _issue_certificates(cloud: CloudPlan) -> None:
    authority = cloud.founder.pki
    if not (authority / "ca.crt").exists():
        pki.init_authority(authority)
    for machine in cloud.machines:
        if (machine.pki / f"{machine.name}.crt").exists():
            continue
        request = pki.request_certificate(machine.pki, machine.name)
        if machine is not cloud.founder:
            for name in ("ca.crt", "ca.key") if "store" in machine.roles and not machine.witness else ("ca.crt",):
                shutil.copy(authority / name, machine.pki)
        certificate = pki.sign_request(authority, request, [machine.address, machine.name, LOOPBACK])
        pki.install(machine.pki, machine.name, certificate)


def _key(machine: MachinePlan) -> str:
    return pki.key_digest(machine.pki / f"{machine.name}.crt")
