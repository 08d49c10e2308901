"""PrismNet: OVN on each host, kept alive and made to obey what `plasmacloud.common.network_model` has in the store.

Nothing here is in the way of a packet, and nothing is kept that cannot be made again from the store.
"""
