"""PostgreSQL as a managed process: find, create, start, stop, kill, replicate, promote and remove a server.

It is used by the lab, which injects faults, and by `plasma up`, which needs no manual installation. Nothing here
depends on what the database is used for.
"""

from plasmacloud.postgres.binaries import Binaries, find_binaries
from plasmacloud.postgres.errors import PostgresError
from plasmacloud.postgres.privileges import find_usable
from plasmacloud.postgres.server import PostgresServer, StopMode
from plasmacloud.postgres.standby import copy_from, promote, require_synchronous, rewind_to

__all__ = [
    "Binaries",
    "PostgresError",
    "PostgresServer",
    "StopMode",
    "copy_from",
    "find_binaries",
    "find_usable",
    "promote",
    "require_synchronous",
    "rewind_to",
]
