"""S3's XML: written as text, read without namespaces and without entities."""

import re
from typing import Final
from xml.etree.ElementTree import Element, TreeBuilder
from xml.parsers import expat

DECLARATION: Final = '<?xml version="1.0" encoding="UTF-8"?>\n'
_NAMESPACE: Final = "http://s3.amazonaws.com/doc/2006-03-01/"
_SPECIAL: Final = re.compile("[&<>\x00-\x1f]")
_NAMED: Final = {"&": "&amp;", "<": "&lt;", ">": "&gt;"}


class Xml(str):
    """Text that is markup already."""

    __slots__ = ()


def escape(text: str) -> str:
    """Escape text for XML, including control characters, as S3 does."""
    return _SPECIAL.sub(lambda found: _NAMED.get(found[0]) or f"&#x{ord(found[0]):x};", text)


def fields(**children: object) -> Xml:
    """Build one element per argument. A list gives one per item, and None gives none."""
    pieces = []
    for name, given in children.items():
        for value in given if isinstance(given, list | tuple) else (given,):
            if value is not None:
                text = str(value).lower() if isinstance(value, bool) else str(value)
                pieces.append(f"<{name}>{value if isinstance(value, Xml) else escape(text)}</{name}>")
    return Xml("".join(pieces))


def document(root: str, *content: Xml) -> bytes:
    """Build a complete XML document. Errors and form responses have no namespace, which clients rely on."""
    namespace = "" if root in ("Error", "PostResponse") else f' xmlns="{_NAMESPACE}"'
    text = "".join([f"{DECLARATION}<{root}{namespace}>", *content, f"</{root}>"])
    return text.encode(errors="replace")


def _refuse_doctype(*_: object) -> None:
    raise ValueError("a document type is not allowed")


def parse(data: bytes) -> Element:
    """Parse XML, dropping namespace prefixes and attributes, and rejecting a DOCTYPE. Raises `ValueError`.

    Namespaces are not resolved, because that would copy a URI of any length into every name.
    """
    parser, builder = expat.ParserCreate(), TreeBuilder()
    parser.buffer_text, parser.StartDoctypeDeclHandler = True, _refuse_doctype
    parser.StartElementHandler = lambda name, _: builder.start(name.rpartition(":")[2], {})
    parser.EndElementHandler = lambda name: builder.end(name.rpartition(":")[2])
    parser.CharacterDataHandler = builder.data
    try:
        parser.Parse(data.lstrip(), True)
    except (expat.ExpatError, LookupError) as error:
        raise ValueError(str(error)) from None
    return builder.close()
