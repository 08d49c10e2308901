"""Remembers which devices each guest on this host has, in a file per guest, because the agent may be restarted."""

from collections.abc import Callable, Collection, Iterable

import msgspec

from plasmacloud.vmc.host.data_dir import DataDir, run_stem
from plasmacloud.vmc.host.guest_files import private_directory
from plasmacloud.vmc.host.protocol import GuestState, GuestView
from plasmacloud.vmc.model.devices import Plugged
from plasmacloud.vmc.model.host_devices import HostDevice


def stem_of(guest: GuestView) -> str:
    return run_stem(guest.vm, guest.uuid, guest.generation)


class PluggedDevices:
    """The `Plugged` record of each guest. ``on_change`` is called after each change."""

    def __init__(self, data_dir: DataDir, on_change: Callable[[], None]) -> None:
        self._directory = private_directory(data_dir)
        self._worker = data_dir.worker
        self._on_change = on_change
        self._known: dict[str, Plugged] = {}

    def of(self, guest: GuestView) -> Plugged:
        """Return a guest's devices. One that release 0.2.0 started has no file, and has the defaults."""
        stem = stem_of(guest)
        if stem not in self._known:
            try:
                self._known[stem] = msgspec.json.decode(
                    (self._directory / f"{stem}.devices").read_bytes(), type=Plugged
                )
            except (FileNotFoundError, msgspec.DecodeError):
                self._known[stem] = Plugged()
        return self._known[stem]

    def held_by(self, guests: Iterable[GuestView]) -> list[HostDevice]:
        """Return the host devices of those guests whose processes still exist."""
        return [device for it in guests if it.state is not GuestState.ENDED for device in self.of(it).assigned]

    def record(self, stem: str, plugged: Plugged) -> None:
        """Store the devices of the guest with this `run_stem`. Raises `OSError`."""
        if self._known.get(stem) != plugged:
            self._worker.call(lambda: self._write(stem, plugged))
            self._known[stem] = plugged
            self._on_change()

    def _write(self, stem: str, plugged: Plugged) -> None:
        new = self._directory / f"{stem}.new"
        new.write_bytes(msgspec.json.encode(plugged))
        new.replace(self._directory / f"{stem}.devices")

    def update(self, guest: GuestView, **changes: object) -> None:
        """Change fields of a guest's record. Raises `OSError`."""
        self.record(stem_of(guest), msgspec.structs.replace(self.of(guest), **changes))

    def keep_only(self, stems: Collection[str]) -> None:
        """Drop all other guests from memory."""
        self._known = {stem: plugged for stem, plugged in self._known.items() if stem in stems}
