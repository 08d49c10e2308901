"""S3's XML: written as text, read without namespaces and without entities."""

import re
from typing import Final
from xml.etree.ElementTree import Element, ParseError, TreeBuilder, XMLParser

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


class _Builder(TreeBuilder):
    def doctype(self, *_: object) -> None:
        raise ParseError("a document type is not allowed")


def parse(data: bytes) -> Element:
    """Parse XML, stripping namespaces and rejecting a DOCTYPE. Raises `ValueError`."""
    parser = XMLParser(target=_Builder())
    try:
        parser.feed(data.lstrip())
        root: Element = parser.close()
    except (ParseError, LookupError) as error:
        raise ValueError(str(error)) from None
    for element in root.iter():
        element.tag = element.tag.rpartition("}")[2]
    return root
