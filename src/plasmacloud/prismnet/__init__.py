"""PrismNet: supervises OVN on each host, and configures it from the records of `plasmacloud.common.network_model`.

Nothing in this package is on the data path, and all of its state can be rebuilt from the store.
"""
