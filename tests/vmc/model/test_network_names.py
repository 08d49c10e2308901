"""Network names as users write them and as the store keeps them."""

import uuid

import msgspec
import pytest

from plasmacloud.base.errors import ConfigError
from plasmacloud.common.network_model.nics import mac_address
from plasmacloud.vmc.model.network_names import NetworkName, StoredNetwork, bridge_of, ip_address, new_uuid, stored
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
def test_network_names_round_trip_through_the_spec(said: str, has: StoredNetwork) -> None:
    assert stored(said) == has
    assert str(has) == said
    assert msgspec.convert(said, NetworkName) == said


@pytest.mark.parametrize(
    "said", ["", "LAN", "-lan", "lan\n", "a" * 33, "bridge:", "bridge:a/b", "bridge:" + "b" * 16, "a:b"]
)
def test_an_invalid_network_name_is_refused(said: str) -> None:
    with pytest.raises(ConfigError, match="is not a valid network name"):
        stored(said)


def test_only_a_name_with_the_bridge_prefix_is_a_bridge() -> None:
    assert (bridge_of("bridge:br0"), bridge_of("lan")) == ("br0", "")


def test_the_network_field_stays_compatible_with_older_releases() -> None:
    class OldSpec(msgspec.Struct):
        network: str

    record = encode_record(VmSpec(name="a", uuid="u", image="i", segment="lan"))
    assert msgspec.json.decode(record, type=OldSpec).network == "none"
    assert decode_record(b'{"name":"a","uuid":"u","image":"i","network":"user"}', VmSpec).segment == ""


def test_a_new_vm_gets_unique_mac_and_ip_addresses(monkeypatch: pytest.MonkeyPatch) -> None:
    made = [uuid.UUID(digits.ljust(32, "0")) for digits in ("000000", "ffffff", "0b4ba9", "0b4baa")]
    monkeypatch.setattr("uuid.uuid4", lambda: made.pop(0))
    found = new_uuid([mac_address("0b4ba9f0-8bd9-4ed8-a1ba-0d7a27dfb7a5")])
    assert mac_address(found) == "52:54:00:0b:4b:aa"
    spec = VmSpec(name="a", uuid=found, image="i", segment="lan")
    assert ip_address(spec) == "10.11.75.170"
    assert ip_address(msgspec.structs.replace(spec, segment="bridge:br0")) == ""
