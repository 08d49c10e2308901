"""The orders in which a UPS stops three machines."""

from typing import Final, NamedTuple

DARK_S: Final = 15.0
"""How long a switch that is not on the UPS has been off when the first machine is told to stop."""


class UpsOrder(NamedTuple):
    """When each machine runs `poweroff`, in seconds from the first.

    Without the switch, only a guest beside its primary replica can shut down. No other machine receives its last
    writes, so the cluster promises only what was acknowledged before the guest was paused.
    """

    delays_s: tuple[float, float, float]
    is_switch_dark: bool = False


UPS_ORDERS: Final = {
    "primary-last": UpsOrder((10, 0, 0)),  # Network UPS Tools stops its secondaries first.
    "one-by-one": UpsOrder((0, 4, 8)),
    "dark-switch": UpsOrder((10, 0, 0), is_switch_dark=True),
    "far-apart": UpsOrder((30, 15, 0)),
}
