"""Full names keep the objects of projects apart wherever they become another kind of name."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from plasmacloud.common.network_model.state import NetworkState
from plasmacloud.common.network_model.topology import Network, Port, Router, SecurityGroup, Topology
from plasmacloud.common.network_model.topology_file import format_topology, read_topology
from plasmacloud.common.network_model.validation import checked
from plasmacloud.identity.project_limits import ProjectLimits
from plasmacloud.identity.projects import project_of, qualify, relative_name, short_name
from plasmacloud.prismnet.northbound import desired_rows
from plasmacloud.vmc.model.devices import Devices
from plasmacloud.vmc.model.quotas import allowance_refusals, image_refusals
from plasmacloud.vmc.model.records import VmSpec, Volume
from plasmacloud.vmc.service.vms import BadName, check_name
from plasmacloud.vmc.storage.shared.images.protocol import IMAGE_NAME

PROJECTS = st.sampled_from(["default", "shop", "blog"])


@given(PROJECTS, PROJECTS)
def test_a_relative_name_leads_back_to_the_same_object(owner: str, viewer: str) -> None:
    name = qualify("web", owner)
    assert (short_name(name), project_of(name)) == ("web", owner)
    assert qualify(relative_name(name, viewer), viewer) == name


@pytest.mark.parametrize(
    "name", ["web@", "@shop", "web@default", "web@a@b", "web@*", "web@a.raw", "web@a/b", "web@a\n"]
)
def test_an_object_has_one_spelling(name: str) -> None:
    with pytest.raises(BadName):
        check_name(name)
    assert not IMAGE_NAME.fullmatch(name)


def test_a_spread_group_cannot_be_joined_from_another_project() -> None:
    pairs = (("a@shop", "web"), ("a", "web"), ("a", "web@shop"), ("a@blog", "web"), ("a@blog", ""))
    groups = [VmSpec(name=name, uuid="", image="", spread=spread).spread_group for name, spread in pairs]
    assert len(set(groups)) == len(pairs)
    assert groups[-1] == ""


def test_equal_topologies_of_projects_share_only_the_uplink_in_ovn(tmp_path) -> None:
    def own(project: str, number: int) -> Topology:
        return Topology(
            network={"lan": Network("10.0.0.0/24", "ovn")},
            router={"gw": Router(("lan",), f"192.0.2.{number}/24")},
            group={"db": SecurityGroup(("web",), ("tcp/22 from db", "tcp/80 from lan"))},
            port={"web": Port("lan", "h1")},
        ).qualified(project)

    first, second = (checked(NetworkState({}), each) for each in (own("shop", 10), own("blog", 11)))
    both = checked(NetworkState({}), first.with_all(second))
    alone = [desired_rows(NetworkState({}, each)).keys() for each in (first, second)]
    assert {ref.key for ref in alone[0] & alone[1]} == {"public.uplink", "public.uplink.cable"}
    assert desired_rows(NetworkState({}, both)).keys() == alone[0] | alone[1]
    (file := tmp_path / "networks.toml").write_text(format_topology(both))
    assert read_topology(file) == both


def test_an_allowance_for_one_vlan_opens_neither_the_bridge_nor_its_other_vlans():
    limits = ProjectLimits(networks=("bridge:br0/10",))
    for vlan in (0, 10, 11):
        spec = VmSpec(name="web@shop", uuid="u", image="", segment="bridge:br0", devices=Devices(vlan=vlan))
        assert any(allowance_refusals(None, spec, limits)) == (vlan != 10)


def test_a_user_cannot_name_a_foreign_rbd_image_as_the_source_of_a_disk():
    spec = VmSpec(name="web", uuid="u", image="", volumes=(Volume(name="data", image="rbd:other/disk"),))
    assert [refusal.problem for refusal in image_refusals(None, spec, {})] == ["there is no image 'rbd:other/disk'"]
