"""PlasmaCloud: a private cloud that proves its own high availability.

The manual's page "Public Python names" lists what programs may import. Everything else is internal.
"""

import sys

from plasmacloud.moved_modules import MovedModules

__version__ = "0.8.0"

sys.meta_path.insert(0, MovedModules())
