"""Scrubs one stored file in small steps, as `replication.volume_walk` does for a volume."""

from plasmacloud.vmc.model.scrubs import ScrubSubject
from plasmacloud.vmc.storage.builtin.integrity.stored_files import StoredFiles
from plasmacloud.vmc.storage.builtin.replication.volume_walk import Walk, walk_steps


def walk_file(stored: StoredFiles, subject: ScrubSubject, first_region: int = 0) -> Walk:
    """Scrub this server's copy of a snapshot's volume or of an image."""
    stored.damage_of(subject).unrepaired.clear()
    with stored.open(stored.path(subject)) as file:
        for region, chunks in walk_steps(file.regions(of_all_copies=True), first_region, file.size_bytes):
            yield region, file.scrub(chunks)
