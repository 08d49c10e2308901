"""A host's OVN configuration, and helpers for running OVN's programs."""

import asyncio
import contextlib
import os
import re
import subprocess
from collections.abc import Mapping
from ipaddress import IPv4Address, IPv4Interface
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.base.tls import TlsFiles
from plasmacloud.prismnet.jsonrpc import OvnError

SCHEMAS: Final = {
    "nb": "/usr/share/ovn/ovn-nb.ovsschema",
    "sb": "/usr/share/ovn/ovn-sb.ovsschema",
    "conf": "/usr/share/openvswitch/vswitch.ovsschema",
}
_COMMAND_S: Final = 20.0
_RESOLVER_FILES: Final = ("/etc/resolv.conf", "/run/systemd/resolve/resolv.conf")


class HostConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The OVN settings of one host.

    ``address`` is where its databases listen. ``userspace`` selects the userspace datapath. ``uplinks`` maps uplink
    names to interfaces.
    """

    name: str
    directory: Path
    address: str
    tunnel_address: IPv4Interface
    tunnel_interface: str
    userspace: bool
    uplinks: Mapping[str, str]
    tls: TlsFiles | None


def name_servers() -> tuple[str, ...]:
    """Return this host's IPv4 name servers that guests could use too, looking behind systemd-resolved's local stub."""
    for file in _RESOLVER_FILES:
        with contextlib.suppress(OSError, ValueError):
            found = map(IPv4Address, re.findall(r"(?m)^nameserver[ \t]+([\d.]+)\s", Path(file).read_text() + "\n"))
            if usable := [str(it) for it in found if not (it.is_loopback or it.is_link_local or it.is_unspecified)]:
                return tuple(usable[:3])
    return ()


def search_path() -> str:
    """Return PATH with the sbin directories appended."""
    return f"{os.environ.get('PATH', '/usr/bin:/bin')}:/usr/sbin:/sbin"


def environment(directory: Path) -> dict[str, str]:
    """Return an environment that isolates OVN's programs from any other installation."""
    places = {
        f"{whose}_{what}DIR": str(directory) for whose in ("OVS", "OVN") for what in ("RUN", "DB", "LOG", "SYSCONF")
    }
    return {"PATH": search_path(), **places}


def tls_flags(tls: TlsFiles | None) -> list[str]:
    """Return the TLS flags that all of OVN's programs accept."""
    if tls is None:
        return []
    files = {"private-key": tls.key, "certificate": tls.certificate, "ca-cert": tls.authority}
    return [f"--{flag}={file.absolute()}" for flag, file in files.items() if file is not None]


async def run_tool(directory: Path, *words: str, timeout: float = _COMMAND_S) -> str:
    """Run a tool and return its output. Raises `OvnError`."""

    def run() -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            words, cwd=directory, env=environment(directory), capture_output=True, text=True, timeout=timeout
        )

    try:
        done = await asyncio.to_thread(run)
    except subprocess.TimeoutExpired:
        raise OvnError(f"{words[0]} timed out after {timeout:g} s") from None
    except OSError as error:
        raise OvnError(f"cannot run {words[0]}: {error.strerror}") from error
    if done.returncode:
        raise OvnError(done.stderr.strip().rpartition("\n")[2] or f"{words[0]} exited with status {done.returncode}")
    return done.stdout.strip()
