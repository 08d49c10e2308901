"""Networks as their users describe them, in the store: what PlasmaVMC and PrismNet both read.

`changes` is the way to change them. Nothing here needs OVN; `plasmacloud.prismnet` makes it obey.
"""
