"""Decoding of text files saved on any operating system."""

import codecs


def decode_text(data: bytes) -> str:
    """Decode UTF-8 (with or without a byte-order mark) or UTF-16 (with one).

    Line endings are normalized to newlines, and invalid bytes are replaced.
    """
    encoding = "utf-16" if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8-sig"
    return data.decode(encoding, errors="replace").replace("\r\n", "\n").replace("\r", "\n")
