"""Vectorized CRC-32 (polynomial 0xEDB88320, as in zlib, gzip and Ethernet).

It comes from zlib-ng because the system's zlib is table-driven: 150 ns for 100 bytes and 900 ns for 4 KiB, against 40
and 140 ns here. Every record is checksummed several times.
"""

from zlib_ng.zlib_ng import crc32

__all__ = ["crc32"]
