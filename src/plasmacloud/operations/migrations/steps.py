"""The ordered list of store migrations. A released entry is never renamed, moved or removed.

A migration is a function ``async (client: Client) -> None`` beside the records that it converts. It may be interrupted
and repeated, and it runs while servers use the records. It must therefore recognize an old record by its content, and
change it with a comparison, as `control.record_migration.migrate_records` does.
"""

from typing import Final, NamedTuple

from plasmacloud.base import store_keys


class Migration(NamedTuple):
    name: str
    """The name under which the store records its completion."""
    level: int
    """The release level that it waits for: the first one whose servers all understand what it writes."""
    prefix: str
    """If no key has this prefix, there is nothing to convert."""
    function: str
    """The import path. It is resolved only if there is work, so that a server does not load the other services."""


MIGRATIONS: Final = (
    Migration(
        "ec2-termination-protection",
        5,
        store_keys.EC2,
        "plasmacloud.vmc.ec2.termination_protection:adopt_earlier_protection",
    ),
    Migration(
        "access-key-scopes",
        5,
        store_keys.OBJECT_METADATA + "keys/",
        "plasmacloud.lightningstor.old_key_scopes:record_key_scopes",
    ),
    Migration("shared-images", 8, store_keys.IMAGES, "plasmacloud.vmc.service.image_sharing:state_earlier_sharing"),
)
"""In the order in which they run. Levels never fall along the list."""
