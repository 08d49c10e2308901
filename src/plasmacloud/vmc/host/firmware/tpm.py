"""Relays between QEMU and swtpm, and holds back each TPM response until the TPM's state is durable on its volume.

The volume has two slots that are written in turn, so a write that is cut short leaves the previous state.
"""

import contextlib
import os
import select
import socket
import struct
import subprocess
import threading
import zlib
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

from plasmacloud.vmc.host.firmware.state_volume import GuestEnded, StateVolume
from plasmacloud.vmc.model.devices import TPM_BYTES

SLOT_BYTES: Final = TPM_BYTES // 2
_STATE_FILE: Final = "tpm2-00.permall"
_MAGIC: Final = b"PLSMTPM1"
_HEADER: Final = struct.Struct(">8sQII")  # magic, sequence number, length, checksum
_SECTOR: Final = 512
_READ_BYTES: Final = 1 << 16


class SavedState(NamedTuple):
    """A version of the TPM's permanent state. Sequence number 0 stands for a TPM that has never been used."""

    sequence: int = 0
    data: bytes = b""


def encode_slot(state: SavedState) -> bytes:
    """Return the content of a slot, in whole sectors."""
    slot = _HEADER.pack(_MAGIC, state.sequence, len(state.data), _checksum(state)) + state.data
    return slot + bytes(-len(slot) % _SECTOR)


def newest_state(volume: bytes) -> SavedState:
    """Return the newest intact state. Raises `ValueError` if there was one, but both slots are damaged."""
    found = []
    for offset in (0, SLOT_BYTES):
        magic, sequence, length, checksum = _HEADER.unpack_from(volume, offset)
        state = SavedState(sequence, volume[offset + _HEADER.size :][:length])
        if magic == _MAGIC and checksum == _checksum(state):
            found.append(state)
    # The first state goes to the second slot, so damage there alone is a first write that was never acknowledged.
    if not found and any(volume[:SLOT_BYTES]):
        raise ValueError("the TPM's state is damaged; restore the VM from a snapshot or a backup")
    return max(found, default=SavedState())


def _checksum(state: SavedState) -> int:
    return zlib.crc32(state.sequence.to_bytes(8) + state.data)


def swtpm_command(program: str, directory: str) -> list[str]:
    """Return the command line of swtpm, whose control connection is its standard input."""
    options = ["--tpmstate", f"dir={directory},mode=0600", "--ctrl", "type=unixio,clientfd=0", "--terminate"]
    return [program, "socket", "--tpm2", *options]


def serve_tpm(guest: socket.socket, volume: StateVolume, directory: Path, swtpm: Sequence[str]) -> None:
    """Serve QEMU's control connection until it closes. ``swtpm`` is the confined `swtpm_command`.

    Raises `OSError`, `ValueError` or `GuestEnded`.
    """
    saver = _Saver(volume, directory / _STATE_FILE)
    if volume.is_exported:  # Otherwise the state arrives with the migration.
        saver.restore()
    control, theirs = socket.socketpair()
    with theirs:
        process = subprocess.Popen(swtpm, stdin=theirs.fileno())
    try:
        while True:
            source = select.select([guest, control], [], [])[0][0]
            data, descriptors, _, _ = socket.recv_fds(source, _READ_BYTES, 1)
            if not data:
                return
            if descriptors and source is guest:  # This is the channel for TPM commands. swtpm gets another one.
                ours, theirs = socket.socketpair()
                with theirs:
                    socket.send_fds(control, [data], [theirs.fileno()])
                commands = socket.socket(fileno=descriptors[0])
                threading.Thread(target=_relay_commands, args=(commands, ours, saver), daemon=True).start()
            else:
                (control if source is guest else guest).sendall(data)
    finally:
        process.kill()
        process.wait()


class _Saver:
    """Copies the state between swtpm's file and the volume."""

    def __init__(self, volume: StateVolume, file: Path) -> None:
        self._volume = volume
        self._file = file
        self._saved: SavedState | None = None

    @property
    def is_active(self) -> bool:
        """Whether there is a state to save, and a place for it. QEMU probes the TPM before either exists."""
        return self._volume.is_exported and self._file.exists()

    def restore(self) -> None:
        if data := self._load().data:
            owner = self._file.parent.stat()
            with open(os.open(self._file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
                os.fchown(file.fileno(), owner.st_uid, owner.st_gid)
                file.write(data)

    def save(self) -> None:
        """Return once the volume has the state that is in the file."""
        with open(os.open(self._file, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
            data = file.read(SLOT_BYTES)
        before = self._saved or self._load()
        if data == before.data:
            return
        state = SavedState(before.sequence + 1, data)
        slot = encode_slot(state)
        if len(slot) > SLOT_BYTES:
            raise OSError("the TPM's state does not fit into its volume")

        def work(_reconnected: bool) -> None:
            self._volume.write(state.sequence % 2 * SLOT_BYTES, slot)
            self._volume.flush()

        self._volume.persistently(work)
        self._saved = state

    def _load(self) -> SavedState:
        self._saved = newest_state(self._volume.persistently(lambda _: self._volume.read(0, TPM_BYTES)))
        return self._saved


def _relay_commands(guest: socket.socket, swtpm: socket.socket, saver: _Saver) -> None:
    with guest, swtpm, contextlib.suppress(GuestEnded, ConnectionError):
        guest.setblocking(True)
        while data := (source := select.select([guest, swtpm], [], [])[0][0]).recv(_READ_BYTES):
            if source is swtpm and saver.is_active:
                saver.save()
            (swtpm if source is guest else guest).sendall(data)
