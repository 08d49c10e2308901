"""What users say a VM's card is on, and what the store has."""

import uuid

import msgspec
import pytest

from plasmacloud.base.errors import ConfigError
from plasmacloud.vmc.model.network_names import (
    NetworkName,
    StoredNetwork,
    bridge_of,
    ip_address,
    mac_address,
    new_uuid,
    stored,
)
from plasmacloud.vmc.model.records import VmSpec, decode_record, encode_record


@pytest.mark.parametrize(
    ("said", "has"),
    [
        ("none", StoredNetwork()),
        ("user", StoredNetwork("user")),
        ("lan", StoredNetwork(segment="lan")),
        ("bridge:br0.7", StoredNetwork(segment="bridge:br0.7")),
    ],
)
def test_each_is_found_again(said: str, has: StoredNetwork) -> None:
    assert stored(said) == has
    assert str(has) == said
    assert msgspec.convert(said, NetworkName) == said


@pytest.mark.parametrize(
    "said", ["", "LAN", "-lan", "lan\n", "a" * 33, "bridge:", "bridge:a/b", "bridge:" + "b" * 16, "a:b"]
)
def test_what_cannot_be_a_network_is_refused(said: str) -> None:
    with pytest.raises(ConfigError, match="is not a valid network name"):
        stored(said)


def test_a_bridge_is_no_network_of_vms() -> None:
    assert (bridge_of("bridge:br0"), bridge_of("lan")) == ("br0", "")


def test_hosts_that_know_of_no_networks_read_the_record() -> None:
    class OldSpec(msgspec.Struct):
        network: str

    record = encode_record(VmSpec(name="a", uuid="u", image="i", segment="lan"))
    assert msgspec.json.decode(record, type=OldSpec).network == "none"
    assert decode_record(b'{"name":"a","uuid":"u","image":"i","network":"user"}', VmSpec).segment == ""


def test_a_new_vm_has_a_card_and_an_address_that_no_other_has(monkeypatch: pytest.MonkeyPatch) -> None:
    made = [uuid.UUID(digits.ljust(32, "0")) for digits in ("000000", "ffffff", "0b4ba9", "0b4baa")]
    monkeypatch.setattr("uuid.uuid4", lambda: made.pop(0))
    found = new_uuid(["0b4ba9f0-8bd9-4ed8-a1ba-0d7a27dfb7a5"])
    assert mac_address(found) == "52:54:00:0b:4b:aa"
    spec = VmSpec(name="a", uuid=found, image="i", segment="lan")
    assert ip_address(spec) == "10.11.75.170"
    assert ip_address(msgspec.structs.replace(spec, segment="bridge:br0")) == ""
