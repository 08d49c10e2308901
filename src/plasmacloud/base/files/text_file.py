"""Text files as people save them, on whatever system."""

import codecs


def decode_text(data: bytes) -> str:
    """The text of a file: UTF-8 with or without a byte-order mark, or UTF-16 with one.

    Line ends become newlines; bytes that are no text are replaced.
    """
    encoding = "utf-16" if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8-sig"
    return data.decode(encoding, errors="replace").replace("\r\n", "\n").replace("\r", "\n")
