"""The rule that spreads replicas across zones, compared with an exhaustive search."""

from itertools import combinations, product

import pytest

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.zones import check_zone_name, critical_zones, spread_gain, spread_over_zones


def shared_pairs(zones):
    return sum(bool(one) and one == other for one, other in combinations(zones, 2))


def test_every_prefix_is_as_well_spread_as_any_other_choice():
    for occupied, *zones in product(("", "a", "b", "c"), repeat=5):
        order = spread_over_zones(zones, str, [occupied])
        for count in range(5):
            best = min(shared_pairs([occupied, *choice]) for choice in combinations(zones, count))
            assert shared_pairs([occupied, *order[:count]]) == best


@pytest.mark.parametrize("zone", ["", "a"])
def test_the_preference_is_kept_without_different_zones(zone):
    assert spread_over_zones([3, 1, 2], lambda _: zone) == [3, 1, 2]


def test_the_gain_of_a_move_is_the_decrease_in_shared_pairs():
    for source, target, *staying in product(("", "a", "b"), repeat=4):
        assert spread_gain(source, target, staying) == shared_pairs([source, *staying]) - shared_pairs(
            [target, *staying]
        )


def test_a_zone_is_critical_if_too_few_replicas_are_outside_it():
    assert critical_zones("aab", 2) == ["a"]
    assert critical_zones("aabbcc", 4) == critical_zones(["", ""], 1) == []


@pytest.mark.parametrize("name", ["", "Room", "a b", "a/b", "-a", "a\n", "a" * 64])
def test_invalid_zone_names_are_refused(name):
    with pytest.raises(ConfigError):
        check_zone_name(name)
