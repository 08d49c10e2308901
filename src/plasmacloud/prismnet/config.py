"""What a host was told about its part in the networks, and how OVN's programs are run there."""

import asyncio
import os
import subprocess
from collections.abc import Mapping
from ipaddress import IPv4Interface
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


class HostConfig(msgspec.Struct, frozen=True, kw_only=True):
    """``address``: of its databases. ``userspace``: the kernel has no Open vSwitch. ``uplinks``: their interfaces."""

    name: str
    directory: Path
    address: str
    tunnel_address: IPv4Interface
    tunnel_interface: str
    userspace: bool
    uplinks: Mapping[str, str]
    tls: TlsFiles | None


def search_path() -> str:
    """With the programs of administrators."""
    return f"{os.environ.get('PATH', '/usr/bin:/bin')}:/usr/sbin:/sbin"


def environment(directory: Path) -> dict[str, str]:
    """In which OVN's programs use nothing of another installation."""
    places = {
        f"{whose}_{what}DIR": str(directory) for whose in ("OVS", "OVN") for what in ("RUN", "DB", "LOG", "SYSCONF")
    }
    return {"PATH": search_path(), **places}


def tls_flags(tls: TlsFiles | None) -> list[str]:
    """For any of OVN's programs."""
    if tls is None:
        return []
    files = {"private-key": tls.key, "certificate": tls.certificate, "ca-cert": tls.authority}
    return [f"--{flag}={file.absolute()}" for flag, file in files.items() if file is not None]


async def run_tool(directory: Path, *words: str, timeout: float = _COMMAND_S) -> str:
    """What it prints. Raises `OvnError`."""

    def run() -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            words, cwd=directory, env=environment(directory), capture_output=True, text=True, timeout=timeout
        )

    try:
        done = await asyncio.to_thread(run)
    except subprocess.TimeoutExpired:
        raise OvnError(f"{words[0]} has no answer after {timeout:g} s") from None
    except OSError as error:
        raise OvnError(f"cannot run {words[0]}: {error.strerror}") from error
    if done.returncode:
        raise OvnError(done.stderr.strip().rpartition("\n")[2] or f"{words[0]} ended with status {done.returncode}")
    return done.stdout.strip()
