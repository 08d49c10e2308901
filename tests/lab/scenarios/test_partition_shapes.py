"""The links that each partition shape cuts."""

import pytest

from plasmacloud.lab.scenarios.partition import Shape, links_to_cut, shapes, victim
from plasmacloud.sandbox.network.base import DirectedLink

THREE = ("n1", "n2", "n3")
FIVE = ("n1", "n2", "n3", "n4", "n5")


def reached(ways: tuple[DirectedLink, ...], nodes: tuple[str, ...]) -> dict[str, str]:
    """Return the nodes that each node can still reach."""
    return {src: " ".join(dst for dst in nodes if dst != src and DirectedLink(src, dst) not in ways) for src in nodes}


@pytest.mark.parametrize(
    ("shape", "left"),
    [
        (Shape.LEADER_ALONE, {"n1": "n3", "n2": "", "n3": "n1"}),
        (Shape.FOLLOWER_ALONE, {"n1": "", "n2": "n3", "n3": "n2"}),
        (Shape.BRIDGE, {"n1": "n3", "n2": "n3", "n3": "n1 n2"}),
        (Shape.LEADER_MUTE, {"n1": "n2 n3", "n2": "", "n3": "n1 n2"}),
        (Shape.LEADER_DEAF, {"n1": "n3", "n2": "n1 n3", "n3": "n1"}),
        (Shape.FOLLOWER_MUTE, {"n1": "", "n2": "n1 n3", "n3": "n1 n2"}),
        (Shape.FOLLOWER_DEAF, {"n1": "n2 n3", "n2": "n3", "n3": "n2"}),
    ],
)
def test_each_partition_shape_cuts_the_expected_links_of_three_nodes(shape: Shape, left: dict[str, str]) -> None:
    assert reached(links_to_cut(shape, "n2", THREE), THREE) == left


def test_halves_and_bridge_cut_the_expected_links_of_five_nodes() -> None:
    halves = reached(links_to_cut(Shape.HALVES, "n3", FIVE), FIVE)
    assert halves == {"n1": "n3", "n2": "n4 n5", "n3": "n1", "n4": "n2 n5", "n5": "n2 n4"}
    bridge = reached(links_to_cut(Shape.BRIDGE, "n3", FIVE), FIVE)
    assert bridge == {"n1": "n3 n5", "n2": "n4 n5", "n3": "n1 n5", "n4": "n2 n5", "n5": "n1 n2 n3 n4"}


def test_each_shape_has_a_victim_and_halves_need_more_than_three_nodes() -> None:
    assert [victim(shape, "n2", THREE) for shape in (Shape.LEADER_DEAF, Shape.FOLLOWER_DEAF, Shape.BRIDGE)] == [
        "n2",
        "n1",
        "n2",
    ]
    assert Shape.HALVES not in shapes(3)
    assert shapes(5) == [*Shape]
