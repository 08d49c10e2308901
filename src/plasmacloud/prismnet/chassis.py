"""This host's Open vSwitch: its processes, bridges, tunnel address and attached interfaces."""

import contextlib
import hashlib
import json
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from plasmacloud.base.logging import get_logger
from plasmacloud.common.network_model.interfaces import (
    address_on,
    has_carrier,
    interfaces,
    mtu_of,
    shield_host,
    switch_off_offloads,
)
from plasmacloud.common.network_model.nics import INTEGRATION_BRIDGE, INTERFACE_PREFIX, derived_mac
from plasmacloud.common.network_model.topology import ETHERNET_MTU, MAX_MTU, TUNNEL_OVERHEAD
from plasmacloud.prismnet.config import SCHEMAS, HostConfig, run_tool, tls_flags
from plasmacloud.prismnet.daemon import Daemon
from plasmacloud.prismnet.jsonrpc import JsonRpc, OvnError, as_map, select
from plasmacloud.prismnet.router_guard import filter_commands

TUNNEL_BRIDGE: Final = "br-tunnel"
_DATABASE: Final = "Open_vSwitch"
_INDEX: Final = "plasma-ifindex"
_GUARD_RETRY_S: Final = 10.0
_ACCEPT_RESETS: Final = Path("/proc/sys/net/netfilter/nf_conntrack_tcp_ignore_invalid_rst")

log = get_logger("network")


class Chassis:
    """The local OVN chassis. ``revision`` and ``unreachable`` are as in `HostStatus`. Methods raise `OvnError`."""

    def __init__(self, config: HostConfig) -> None:
        self._config = config
        self.conf, self.vswitchd, self.controller = (
            Daemon(name, config.directory) for name in ("conf", "vswitchd", "controller")
        )
        self._database = JsonRpc(config.directory / "db.sock")
        self._uplinks = {name: f"br-up-{hashlib.sha256(name.encode()).hexdigest()[:8]}" for name in config.uplinks}
        self._cables = {self._uplinks[name]: interface for name, interface in config.uplinks.items()}
        if config.tunnel_interface:
            self._cables[TUNNEL_BRIDGE] = config.tunnel_interface
        self._relaxed_pid = 0
        self._plugged: dict[str, int] | None = None
        self._plugged_mtu = 0
        self._guard_errors: dict[tuple[str, int], str] = {}
        self._guard_retry_s = 0.0
        self.setup_problem = ""
        """Why the switch could not be configured, and so has not been started."""
        self.mtu = 0
        """The last result of `tunnel_mtu`, which the supervisor refreshes."""
        self.revision = 0
        self.unreachable: tuple[str, ...] = ()
        self.sessions: tuple[bool, ...] = ()
        """Whether each tunnel that runs BFD is up."""

    @property
    def guard_problem(self) -> str:
        """Why an attached interface lacks the filter of `router_guard`, or ""."""
        return max(self._guard_errors.values(), default="")

    def tunnel_mtu(self) -> int:
        """Return the MTU of the link that carries the tunnels, or 0 if there is no such link."""
        address = str(self._config.tunnel_address.ip)
        return mtu_of(
            self._config.tunnel_interface or next((it for it in interfaces() if address_on(it) == address), "")
        )

    async def start(self) -> None:
        """Start the configuration database. Processes that already run correctly are left alone."""
        file = self._config.directory / "conf.db"
        if not (self.conf.pid or (self.vswitchd.pid and file.exists())):  # recreate it, so it is current and undamaged
            file.unlink(missing_ok=True)
            await self._run("ovsdb-tool", "create", file.name, SCHEMAS["conf"])
        self.conf.want(("ovsdb-server", "conf.db", "--remote=punix:db.sock", "--unixctl=conf.ctl"))

    async def step(self) -> None:
        """Reconcile the switch once, and refresh its status."""
        if not self.conf.answers:
            return
        if not self.vswitchd.wanted:
            try:
                await self._configure()
            except (OvnError, OSError) as error:
                self.setup_problem = str(error)
                raise
            self.setup_problem = ""
            self.vswitchd.want(("ovs-vswitchd", "unix:db.sock", "--unixctl=vswitchd.ctl"))
        there, address = interfaces(), self._config.tunnel_address
        if TUNNEL_BRIDGE in self._cables and TUNNEL_BRIDGE in there and self.vswitchd.answers:
            if address_on(TUNNEL_BRIDGE) != str(address.ip):
                log.info("setting the tunnel endpoint address", address=str(address))
                await self._run("ip", "-4", "address", "flush", "dev", TUNNEL_BRIDGE)
                await self._run("ip", "address", "add", str(address), "dev", TUNNEL_BRIDGE)
            if not has_carrier(TUNNEL_BRIDGE):
                await self._run("ip", "link", "set", TUNNEL_BRIDGE, "up")
        if self.vswitchd.answers and self._relaxed_pid != self.vswitchd.pid:
            await self._relax_connection_tracking()
        nics = {name: index for name, index in there.items() if name.startswith(INTERFACE_PREFIX)}
        mtu = max(ETHERNET_MTU, min(MAX_MTU, self.mtu - TUNNEL_OVERHEAD))
        if mtu != self._plugged_mtu or nics != self._plugged:
            await self._plug(nics, mtu)
        await self._retry_guards()
        reads = (
            select("Bridge", "external_ids", name=INTEGRATION_BRIDGE),
            select("Interface", "options", "bfd_status", type="geneve"),
        )
        bridges, tunnels = await self._database.transact(_DATABASE, *reads)
        self.revision = sum(int(as_map(bridge["external_ids"]).get("ovn-nb-cfg", 0)) for bridge in bridges)
        down = [tunnel for tunnel in tunnels if as_map(tunnel["bfd_status"]).get("state", "up") != "up"]
        self.unreachable = tuple(sorted(as_map(tunnel["options"])["remote_ip"] for tunnel in down))
        self.sessions = tuple(state == "up" for it in tunnels if (state := as_map(it["bfd_status"]).get("state")))

    async def connect(self, remote: str) -> None:
        """Point ovn-controller at this southbound server, and start it if necessary."""
        changes = [
            ["external_ids", "delete", "ovn-remote"],
            ["external_ids", "insert", ["map", [["ovn-remote", remote]]]],
        ]
        await self._database.transact(
            _DATABASE, {"op": "mutate", "table": _DATABASE, "where": [], "mutations": changes}
        )
        self.controller.want(("ovn-controller", "unix:db.sock", *tls_flags(self._config.tls)))

    async def stop(self) -> None:
        """Stop the switch and delete its bridges."""
        await self.controller.stop()
        with contextlib.suppress(OvnError):
            await self._vsctl(
                [("--if-exists", "del-br", each) for each in (INTEGRATION_BRIDGE, *self._cables)], wait=True
            )
        await self.vswitchd.stop()
        await self.conf.stop()

    async def _relax_connection_tracking(self) -> None:
        """Turn off the datapath's TCP sequence checks. The guests still check sequence numbers themselves.

        A migration's destination does not know the sequence numbers of the connections that it takes over. A new
        userspace datapath would drop their segments as out of window, and the kernel's would drop their resets.
        """
        pid, control = self.vswitchd.pid, f"--target={self._config.directory.absolute() / 'vswitchd.ctl'}"
        with contextlib.suppress(OvnError, OSError):  # The datapath may not exist yet, and the next step tries again.
            if self._config.userspace:
                await self._run("ovs-appctl", "--timeout=2", "-vsyslog:off", control, "dpctl/ct-disable-tcp-seq-chk")
            else:
                _ACCEPT_RESETS.write_text("1")
            self._relaxed_pid = pid

    async def _run(self, *words: str) -> str:
        return await run_tool(self._config.directory, *words)

    async def _vsctl(self, commands: Sequence[Sequence[str]], *, wait: bool = False) -> str:
        """Run ovs-vsctl commands in one transaction."""
        words = [word for command in commands for word in ("--", *command)]
        return await self._run("ovs-vsctl", "--timeout=5", "-vsyslog:off", *(() if wait else ("--no-wait",)), *words)

    async def _configure(self) -> None:
        config, datapath = self._config, "netdev" if self._config.userspace else "system"
        settings = {
            "system-id": config.name,
            "hostname": config.name,
            "ovn-encap-type": "geneve",
            "ovn-encap-ip": str(config.tunnel_address.ip),
            "ovn-bridge-datapath-type": datapath,
            "ovn-bridge-mappings": ",".join(f"{name}:{bridge}" for name, bridge in self._uplinks.items()),
            "ovn-monitor-all": "true",  # so a restarted ovn-controller has all data before it replaces flows
        }
        for bridge in {*(await self._vsctl([["init"], ["list-br"]])).split()} - {INTEGRATION_BRIDGE}:
            if self._cables.get(bridge) not in (await self._vsctl([["list-ports", bridge]])).split():
                await self._vsctl([["del-br", bridge]])
        commands = [["set", _DATABASE, ".", *(f"external_ids:{key}={json.dumps(it)}" for key, it in settings.items())]]
        for bridge in (INTEGRATION_BRIDGE, *self._cables):
            commands += [["--may-exist", "add-br", bridge], ["set", "Bridge", bridge, f"datapath_type={datapath}"]]
        commands.append(["set", "Bridge", INTEGRATION_BRIDGE, "fail_mode=secure", "other_config:disable-in-band=true"])
        if config.tunnel_interface:  # use a stable MAC address: other switches cache it for 15 minutes
            card = "0e" + derived_mac(config.tunnel_address.ip)[2:]
            commands.append(["set", "Bridge", TUNNEL_BRIDGE, f'other_config:hwaddr="{card}"'])
        for bridge, interface in self._cables.items():
            shield_host(interface)
            if config.userspace:
                switch_off_offloads(interface)
            await self._run("ip", "link", "set", "dev", interface, "up")
            commands.append(["--may-exist", "add-port", bridge, interface])
        await self._vsctl(commands)

    async def _plug(self, nics: dict[str, int], mtu: int = ETHERNET_MTU) -> None:
        """Attach these interfaces to the integration bridge. One recreated under the same name is detached first.

        All get the largest MTU that the tunnels allow, because the switch drops what exceeds an interface's MTU.
        """
        (rows,) = await self._database.transact(_DATABASE, select("Interface", "name", "external_ids"))
        plugged = {row["name"]: int(ids[_INDEX]) for row in rows if _INDEX in (ids := as_map(row["external_ids"]))}
        if gone := plugged.items() - nics.items():
            await self._vsctl([["del-port", name] for name, _ in gone], wait=self.vswitchd.answers)
        known = self._guard_errors
        self._guard_errors = {nic: known[nic] if nic in known else await self._guard(nic[0]) for nic in nics.items()}
        commands = []
        for name, index in nics.items() - plugged.items():
            shield_host(name)
            # When the userspace datapath detaches a deleted interface, it writes that interface's last flags back by
            # name. That takes down a new interface with the same name, such as the TAP of a restarted VM.
            await self._run("ip", "link", "set", "dev", name, "up")
            marks = f"external_ids:iface-id={json.dumps(name)}", f"external_ids:{_INDEX}={index}"
            commands += [["--may-exist", "add-port", INTEGRATION_BRIDGE, name], ["set", "Interface", name, *marks]]
        commands += [["set", "Interface", name, f"mtu_request={mtu}"] for name in nics if 0 < mtu_of(name) < mtu]
        if commands:
            await self._vsctl(commands)
        self._plugged, self._plugged_mtu = nics, mtu

    async def _retry_guards(self) -> None:
        """Install the missing filters. The first failure ends the attempt, because the cause is usually the host's."""
        if time.monotonic() < self._guard_retry_s:
            return
        for nic in [nic for nic, error in self._guard_errors.items() if error]:
            self._guard_errors[nic] = await self._guard(nic[0])
            if self._guard_errors[nic]:
                self._guard_retry_s = time.monotonic() + _GUARD_RETRY_S
                return

    async def _guard(self, interface: str) -> str:
        """Install the filter of `router_guard`, and return any error. IPv4 must keep working without the filter."""
        try:
            for command in filter_commands(interface):
                await self._run(*command)
        except OvnError as error:
            if not self.guard_problem:
                log.warning("cannot filter router advertisements", interface=interface, error=str(error))
            return f"tc needs the kernel modules sch_ingress and cls_bpf ({error})"
        return ""
