"""The addresses, gateways and name servers that cloud-init configures on a guest's first NIC."""

import ipaddress
import re
from collections.abc import Callable, Iterable, Iterator
from typing import Final

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.common.network_model.nics import parse_nic
from plasmacloud.vmc.model.network_names import nics_of, requested_network
from plasmacloud.vmc.model.records import CloudInit, VmSpec

_MAX_VALUES: Final = 16
_DOMAIN: Final = re.compile(r"[a-z0-9_]([a-z0-9_.-]{0,251}[a-z0-9])?")


def check_interfaces(values: Iterable[str]) -> tuple[str, ...]:
    """Normalise addresses with prefix lengths. Raises `ConfigError`."""

    def parse(text: str) -> str:
        interface = ipaddress.ip_interface(text)
        network = interface.network
        is_reserved = network.num_addresses > 2 and interface.ip in (network[0], network[-1])
        if "/" not in text or is_reserved:
            raise ValueError(text)
        return f"{_unicast(text.partition('/')[0])}/{network.prefixlen}"

    static = (value for value in values if value.lower() != "dhcp")
    return _check_all(static, parse, "a host address with a prefix length", "192.168.1.20/24")


def check_addresses(values: Iterable[str]) -> tuple[str, ...]:
    """Normalise IP addresses. Raises `ConfigError`."""
    return _check_all(values, _unicast, "an IP address", "192.168.1.1")


def check_domains(values: Iterable[str]) -> tuple[str, ...]:
    """Normalise domain names. Raises `ConfigError`."""

    def parse(text: str) -> str:
        if _DOMAIN.fullmatch(domain := text.lower().removesuffix(".")) is None:
            raise ValueError(text)
        return domain

    return _check_all(values, parse, "a domain name", "example.com")


def _unicast(text: str) -> str:
    address = ipaddress.ip_address(text)
    if address.is_multicast or address.is_unspecified or "%" in text:
        raise ValueError(text)
    return str(address)


def _check_all(values: Iterable[str], parse: Callable[[str], str], kind: str, example: str) -> tuple[str, ...]:
    parsed = []
    for text in " ".join(values).replace(",", " ").split():
        try:
            parsed += [] if text == "none" else [parse(text)]
        except ValueError:
            raise ConfigError(f"{text!r} is not {kind}", hint=f"write it like {example}") from None
    if len(parsed) > _MAX_VALUES:
        raise ConfigError(f"a list of addresses or domains can have at most {_MAX_VALUES} entries")
    return tuple(dict.fromkeys(parsed))


def network_settings(spec: VmSpec) -> tuple[tuple[str, ...], ...]:
    return spec.ip, spec.gateway, spec.dns, spec.dns_search


def has_network_settings(spec: VmSpec) -> bool:
    return any(network_settings(spec))


def check_network_settings(spec: VmSpec, seed: CloudInit | None, others: Iterable[VmSpec]) -> None:
    """Refuse settings that could not work. Raises `ConfigError`."""
    if not has_network_settings(spec):
        return
    if requested_network(spec) == "none":
        raise ConfigError(f"{spec.name} has address or DNS settings, but no first NIC", hint="give it a --network")
    if seed is not None and seed.network_config:
        raise ConfigError("address and DNS settings cannot be combined with a network-config file", hint="use only one")
    families = [":" in gateway for gateway in spec.gateway]
    if len(set(families)) < len(families) or not set(families) <= {":" in address for address in spec.ip}:
        hint = "give at most one gateway for each IP version in --ip, or remove it with --gateway none"
        raise ConfigError(f"the gateway {', '.join(spec.gateway)} does not match the static addresses", hint=hint)
    if (nic := parse_nic(spec.segment)) and spec.static_address not in ("", nic.address):
        hint = f"use a free address of its subnet for a new VM, or {nic.address}"
        raise ConfigError(
            f"the network {nic.network} cannot give {spec.name} the address {spec.static_address}", hint=hint
        )
    for other, address in address_conflicts(spec, others):
        owner = other.name if other.project == spec.project else "another VM"
        raise ConfigError(f"{owner} already has the address {address}", hint="choose another address")


def address_conflicts(spec: VmSpec, others: Iterable[VmSpec]) -> Iterator[tuple[VmSpec, str]]:
    """Yield the VMs that have one of this VM's static addresses, each with that address."""
    own = set(_claims(spec, spec.ip))
    for other in others:
        if own and other.name != spec.name and not other.deleted:
            reserved = [nic.address] if (nic := parse_nic(other.segment)) else []
            yield from ((other, claim[2]) for claim in _claims(other, (*other.ip, *reserved)) if claim in own)


def _claims(spec: VmSpec, addresses: Iterable[str]) -> Iterator[tuple[str, int, str]]:
    """Yield the network and the VLAN with each address. The network ``user`` is private to each VM."""
    for address in addresses if spec.segment else ():
        yield requested_network(spec), spec.devices.vlan, address.partition("/")[0]


def network_config(spec: VmSpec, *, dual_stack: bool = False) -> bytes:
    """Return a network-config of version 2, or nothing if the guest should follow cloud-init's default.

    It is JSON, so that YAML reads no value as a number. A copy has its original's machine ID, from which
    systemd-networkd would derive the same DHCP client ID, so the MAC address identifies the client instead.
    """
    if not (nics := nics_of(spec)) or not (spec.dhcp_by_mac or spec.managed_network or dual_stack):
        return b""
    nic: dict[str, object] = {"match": {"macaddress": nics[0].mac_address(spec.uuid)}}
    if not spec.static_address:
        nic |= {"dhcp4": True, "dhcp-identifier": "mac"}
    if dual_stack and not any(":" in address for address in spec.ip):
        nic |= {"dhcp6": True, "accept-ra": True}
    if spec.ip:
        nic["addresses"] = spec.ip
    if spec.gateway:
        nic["routes"] = [_default_route(gateway, spec.ip) for gateway in spec.gateway]
    if spec.dns or spec.dns_search:
        nic["nameservers"] = {"addresses": spec.dns, "search": spec.dns_search}
    return msgspec.json.format(msgspec.json.encode({"version": 2, "ethernets": {"eth0": nic}}))


def _default_route(gateway: str, addresses: Iterable[str]) -> dict[str, object]:
    route: dict[str, object] = {"to": "::/0" if ":" in gateway else "0.0.0.0/0", "via": gateway}
    in_subnet = any(ipaddress.ip_address(gateway) in ipaddress.ip_interface(each).network for each in addresses)
    return route if in_subnet else route | {"on-link": True}
