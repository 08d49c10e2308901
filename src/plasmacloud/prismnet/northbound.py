"""Compute the desired rows of OVN's northbound database (ovn-nb(5)) from the store. No I/O.

During a live migration, a VM's port is bound to both hosts.
"""

import hashlib
from ipaddress import IPv6Address, ip_address
from typing import Any, Final

from plasmacloud.base.zones import spread_over_zones
from plasmacloud.common.network_model.nics import burst_bytes, derived_mac
from plasmacloud.common.network_model.rules import LINK_LOCAL
from plasmacloud.common.network_model.state import Member, NetworkState
from plasmacloud.common.network_model.topology import ETHERNET_MTU, LoadBalancer, Network, Router
from plasmacloud.identity.projects import project_of, qualify, short_name
from plasmacloud.identity.records import DEFAULT_PROJECT
from plasmacloud.prismnet.acls import dual_stack_group, group_rows, one_of
from plasmacloud.prismnet.router_guard import marking_rule
from plasmacloud.prismnet.rows import Ref, Rows

DOMAIN: Final = "internal"
OPTIONS: Final = {"bfd-min-rx": "100", "bfd-min-tx": "100", "bfd-mult": "3"}
"""Options for NB_Global: BFD declares a gateway dead after 300 ms."""
_LEASE_S: Final = 86400
_MOST_GATEWAYS: Final = 5
_ROUTER_OPTIONS: Final = {"mac_binding_age_threshold": "300"}
"""Routers forget MAC addresses. OVN 23.03 also forgets those in use, and drops some packets while it asks again."""
_NO_HOST: Final = "-"
_METER_BURSTS: Final = 10
_ADVERTISEMENTS: Final = {"address_mode": "dhcpv6_stateful", "send_periodic": "true", "max_interval": "60"}
_HEALTH_CHECK: Final = {"interval": "1", "timeout": "1", "success_count": "1", "failure_count": "2"}


def desired_rows(state: NetworkState) -> Rows:
    """Return the desired rows. Raises `NetworkError` if the topology cannot be decoded."""
    rows: Rows = {}
    shared = any(project_of(name) != DEFAULT_PROJECT for name in state.topology.router)
    for project in sorted(state.topology.projects):
        space = state.of_project(project)
        _add_project(_Builder(space, project, rows, shared_uplinks=shared), space)
        rows |= group_rows(space, project)
    return rows


def _add_project(builder: "_Builder", state: NetworkState) -> None:
    for name, network in state.topology.network.items():
        if network.backend == "ovn":
            builder.network(name, network)
    for name, router in state.topology.router.items():
        builder.router(name, router)
        builder.ipv6_routing(name, router)
    for floating in state.topology.floating.values():
        behind, members = state.behind(floating.address, [floating.to])
        for member in members.values():
            builder.nat(behind, "dnat_and_snat", floating.address, member.address)
    for name, balancer in state.topology.balancer.items():
        builder.balancer(name, balancer)


def uplink_cables(rows: Rows) -> set[Ref]:
    """Return the ports that join OVN to physical networks."""
    return {ref for ref, row in rows.items() if row.get("type") == "localnet"}


def without_ports(rows: Rows, ports: set[Ref]) -> Rows:
    """Return the rows without some switch ports."""
    return {
        ref: row | {"ports": [it for it in row["ports"] if it not in ports]} if ref.table == "Logical_Switch" else row
        for ref, row in rows.items()
        if ref not in ports
    }


def uplink_port(router: str) -> str:
    """Return the name of a router's external port."""
    return f"{router}.uplink.port"


def gateway_order(state: NetworkState, name: str) -> list[str]:
    """Rank the gateway hosts of a router by hash, so that routers spread out and few move when a host is added.

    Hosts whose uplink has failed come last instead of being left out, in case that verdict is wrong or outdated.
    """
    uplink = state.topology.router[name].uplink
    hosts = [each for each, host in state.hosts.items() if uplink in (*host.uplinks, *host.failed_uplinks)]
    hosts.sort(key=lambda host: hashlib.sha256(f"{name} {host}".encode()).digest())
    ranked = spread_over_zones(hosts, lambda host: state.hosts[host].zone)
    return sorted(ranked, key=lambda host: uplink in state.hosts[host].failed_uplinks)[:_MOST_GATEWAYS]


class _Builder:
    """Adds the rows of one project. Generated names contain dots, so they cannot collide with user-chosen names.

    With ``shared_uplinks``, the routers on an uplink may belong to other projects.
    """

    def __init__(self, state: NetworkState, project: str, rows: Rows, *, shared_uplinks: bool) -> None:
        self._state = state
        self._project = project
        self._shared_uplinks = shared_uplinks
        self.rows = rows

    def _add(self, table: str, key: str, **columns: Any) -> Ref:
        self.rows[Ref(table, key)] = columns
        return Ref(table, key)

    def _switch(self, name: str) -> dict[str, Any]:
        lists = ("ports", "acls", "qos_rules", "load_balancer", "dns_records")
        return self.rows.setdefault(Ref("Logical_Switch", name), {"name": name} | {each: [] for each in lists})

    def _router(self, name: str) -> dict[str, Any]:
        lists = ("ports", "nat", "static_routes", "policies", "load_balancer", "enabled")
        return self.rows.setdefault(Ref("Logical_Router", name), {"name": name} | {each: [] for each in lists})

    def _port(self, switch: str, name: str, kind: str, address: str, **more: Any) -> None:
        columns = {"options": {}, "enabled": [], "port_security": [], "dhcpv4_options": [], "dhcpv6_options": []} | more
        port = self._add("Logical_Switch_Port", name, name=name, type=kind, addresses=[address], **columns)
        self._switch(switch)["ports"].append(port)

    def network(self, name: str, network: Network) -> None:
        """Add a network with its members, DHCP options and DNS records."""
        gateway, router = str(network.gateway), self._state.topology.router_of(name)
        options = {
            "server_id": gateway,
            "server_mac": derived_mac(gateway),
            "router": gateway,
            "lease_time": str(_LEASE_S),
            "mtu": str(network.mtu),
            "dns_server": "{" + ", ".join(self._state.name_servers(name) or [gateway]) + "}",
            "domain_name": f'"{DOMAIN}"',
        }
        self._add("DHCP_Options", name, cidr=network.subnet, options=options)
        names = Ref("DNS", f"{router}.router" if router else name)
        records = self.rows.setdefault(names, {"records": {}})["records"]
        self._switch(name)["dns_records"].append(names)
        if not router:  # OVN answers a query wherever it is sent, but a guest sends none before ARP is answered
            self._port(name, f"{name}.gateway", "localport", f"{derived_mac(gateway)} {gateway}")
        members = {called: member for called, member in self._state.members.items() if member.network == name}
        if any(member.address6 for member in members.values()):
            subnet6, mac = str(self._state.topology.subnets6[name]), derived_mac(gateway)
            self._add("DHCP_Options", f"{name}.ipv6", cidr=subnet6, options={"server_id": mac})
            guard = self._add("QoS", name, **marking_rule(dual_stack_group(self._project), mac))
            self._switch(name)["qos_rules"].append(guard)
        for called, member in members.items():
            if not member.is_shared:
                self._guest_port(called, member)
                self._limit(member)
            elif member.claimants:
                self._virtual_port(called, member)
            records |= _names(called, self._project, *filter(None, (member.address, member.address6)))

    def _guest_port(self, name: str, member: Member) -> None:
        own = " ".join(filter(None, (member.mac, member.address, member.address6)))
        # Many guests send DHCPv6 requests from a link-local address that is not derived from their MAC address.
        allowed = [own, *self._state.shared_addresses([name]), *([str(LINK_LOCAL)] if member.address6 else ())]
        self._port(
            *(member.network, member.interface, "", own),
            port_security=[" ".join(allowed)],
            dhcpv4_options=[Ref("DHCP_Options", member.network)],
            dhcpv6_options=[Ref("DHCP_Options", f"{member.network}.ipv6")] if member.address6 else [],
            options={"requested-chassis": ",".join(member.hosts) or _NO_HOST, "hostname": f'"{short_name(name)}"'},
            external_ids={"neutron:port_name": name},  # the one alias that ovn-nbctl and ovn-trace show
        )

    def _limit(self, member: Member) -> None:
        """Add the meters of a VM's network limit. They drop what exceeds it, so TCP needs a larger burst."""
        bandwidth = {"rate": member.limit_mbit * 1000, "burst": _METER_BURSTS * burst_bytes(member.limit_mbit) // 125}
        for direction, port in (("from-lport", "inport"), ("to-lport", "outport")) if member.limit_mbit else ():
            match = f'{port} == "{member.interface}"'
            rule = self._add("QoS", match, direction=direction, priority=100, match=match, bandwidth=bandwidth)
            self._switch(member.network)["qos_rules"].append(rule)

    def _virtual_port(self, name: str, shared: Member) -> None:
        """Add a shared address. OVN binds it to the claimant that last announced it by ARP."""
        parents = ",".join(self._state.members[each].interface for each in shared.claimants)
        self._port(
            *(shared.network, f"{name}.shared", "virtual", f"{derived_mac(shared.address)} {shared.address}"),
            options={"virtual-ip": shared.address, "virtual-parents": parents},
        )

    def router(self, name: str, router: Router) -> None:
        """Add a router. Routing between networks is distributed; external traffic uses one gateway host at a time."""
        row, networks = self._router(name), self._state.topology.network
        row["options"] = _ROUTER_OPTIONS
        for each in router.networks:
            self._attach(
                name, each, f"{name}.to.{each}", f"{networks[each].gateway}/{networks[each].addresses.prefixlen}"
            )
        if router.outside is None:
            return
        switch, chassis = f"{router.uplink}.uplink", []
        self._port(switch, f"{switch}.cable", "localnet", "unknown", options={"network_name": router.uplink})
        for rank, host in enumerate(gateway_order(self._state, name) or [_NO_HOST]):
            key = f"{name}.{host}"
            chassis.append(self._add("Gateway_Chassis", key, name=key, chassis_name=host, priority=100 - rank))
        port = self._attach(name, switch, uplink_port(name), str(router.outside), {"nat-addresses": "router"})
        self.rows[port]["gateway_chassis"] = chassis
        mtu = min([ETHERNET_MTU, *(networks[each].mtu for each in router.networks)])
        self.rows[port]["options"] = {"gateway_mtu": str(mtu)}  # oversized packets get an ICMP error
        for each in router.networks:
            self.nat(name, "snat", str(router.outside.ip), networks[each].subnet)
            # NAT alone would route packets from the uplink to private addresses.
            direction, where = "from-lport", f'inport == "{switch}.cable"'
            if self._shared_uplinks:  # This also stops other routers, and leaves their own packets alone.
                direction, where = "to-lport", f'outport == "{uplink_port(name)}.peer"'
            match = f"{where} && ip4.dst == {networks[each].subnet}"
            closed = self._add("ACL", match, direction=direction, priority=1000, match=match, action="drop")
            self._switch(switch)["acls"].append(closed)
        if router.via:
            route = self._add("Logical_Router_Static_Route", name, ip_prefix="0.0.0.0/0", nexthop=router.via)
            row["static_routes"].append(route)

    def ipv6_routing(self, name: str, router: Router) -> None:
        """Add IPv6 to a router that has been added."""
        topology = self._state.topology
        subnets = {each: topology.subnets6[each] for each in router.networks if each in topology.subnets6}
        for network, subnet in subnets.items():
            port = self.rows[Ref("Logical_Router_Port", f"{name}.to.{network}")]
            port["networks"].append(f"{subnet[1]}/{subnet.prefixlen}")
            port["ipv6_ra_configs"] = _ADVERTISEMENTS | {"mtu": str(topology.network[network].mtu)}
        if subnets and router.address:
            match = f'outport == "{uplink_port(name)}.peer" && ip6.dst == {one_of(subnets.values())}'
            if router.address6:  # The guests' ACLs trust internal sources, so these must not come from the uplink.
                match += f" && ip6.src == {one_of([LINK_LOCAL, *sorted(topology.subnets6.values())])}"
            closed = self._add("ACL", match, direction="to-lport", priority=1000, match=match, action="drop")
            self._switch(f"{router.uplink}.uplink")["acls"].append(closed)
        if router.address6:
            self.rows[Ref("Logical_Router_Port", uplink_port(name))]["networks"].append(str(router.outside6))
        if router.via6:
            route = {"ip_prefix": "::/0", "nexthop": str(IPv6Address(router.via6)), "output_port": uplink_port(name)}
            self._router(name)["static_routes"].append(
                self._add("Logical_Router_Static_Route", f"{name}.ipv6", **route)
            )

    def _attach(self, router: str, switch: str, name: str, address: str, options: dict[str, str] | None = None) -> Ref:
        mac = derived_mac(address.partition("/")[0])
        unset: dict[str, Any] = {"enabled": [], "gateway_chassis": [], "ipv6_ra_configs": {}}
        port = self._add("Logical_Router_Port", name, name=name, mac=mac, networks=[address], **unset)
        self._router(router)["ports"].append(port)
        self._port(switch, f"{name}.peer", "router", "router", options={"router-port": name, **(options or {})})
        return port

    def nat(self, router: str, kind: str, outside: str, inside: str) -> None:
        """Add a NAT rule on the router's gateway."""
        self._router(router)["nat"].append(
            self._add("NAT", qualify(inside, self._project), type=kind, external_ip=outside, logical_ip=inside)
        )

    def balancer(self, name: str, balancer: LoadBalancer) -> None:
        """Add a load balancer. VMs are balanced on their own hosts, and external clients on the gateway."""
        topology = self._state.topology
        router, members = self._state.behind(balancer.address, balancer.members)
        if not router:
            return
        running = [member for member in members.values() if member.hosts]
        front, port = f"{balancer.address}:{balancer.port}", balancer.member_port or balancer.port
        row = self._add(
            *("Load_Balancer", name),
            name=name,
            protocol=balancer.protocol,
            vips={front: ",".join(f"{member.address}:{port}" for member in running)},
            health_check=[self._add("Load_Balancer_Health_Check", name, vip=front, options=_HEALTH_CHECK)],
            ip_port_mappings={it.address: f"{it.interface}:{topology.network[it.network].prober}" for it in running},
        )
        for user in (self._router(router), *map(self._switch, topology.router[router].networks)):
            user["load_balancer"].append(row)
        self.rows[Ref("DNS", f"{router}.router")]["records"] |= _names(name, self._project, balancer.address)


def _names(full_name: str, project: str, *addresses: str) -> dict[str, str]:
    """Return the DNS records of a member. A guest from another project is called ``NAME.PROJECT``."""
    owner = project_of(full_name)
    name = short_name(full_name) if owner == project else f"{short_name(full_name)}.{owner}"
    pointers = {ip_address(address).reverse_pointer: f"{name}.{DOMAIN}" for address in addresses}
    return dict.fromkeys((name, f"{name}.{DOMAIN}"), " ".join(addresses)) | pointers
