"""Release information in the peer handshake, which enables rolling upgrades.

It is the last part of HELLO and WELCOME (little endian)::

    u16 accepts   the newest cluster version that the member is ready for; 0: it holds the current one
    u16 founding  the version that its cluster was bootstrapped with; 0: not known yet
    u8 len  program, the human-readable release

A receiver ignores unknown trailing bytes in a handshake.
"""

import struct

import msgspec

_FIXED = struct.Struct("<HHB")
MAX_PROGRAM_BYTES = 64


class Release(msgspec.Struct, frozen=True):
    """A member's release information. ``program`` is a version such as ``0.8.0``; see the module for the rest."""

    program: str
    accepts: int
    founding: int

    def encode(self) -> bytes:
        """Serialize for the end of a HELLO or WELCOME."""
        program = self.program.encode("ascii", errors="replace")[:MAX_PROGRAM_BYTES]
        return _FIXED.pack(self.accepts, self.founding, len(program)) + program


def decode_release(payload: bytes, at: int) -> Release | None:
    """Decode the release information at offset ``at``. Return None if it is missing or truncated."""
    if len(payload) < at + _FIXED.size:
        return None
    accepts, founding, size = _FIXED.unpack_from(payload, at)
    program = payload[at + _FIXED.size : at + _FIXED.size + size]
    if len(program) < size:
        return None
    return Release("".join(c if c.isprintable() else "?" for c in program.decode(errors="replace")), accepts, founding)
