"""PlasmaCloud: a private cloud that proves its own high availability.

The manual's page "Public Python names" lists what programs may import. Everything else is internal.
"""

__version__ = "0.8.0"
