"""The page's stylesheet and script, and the Content Security Policy that blocks everything else."""

import base64
import hashlib
from importlib.resources import files

from plasmacloud.base.markup import Markup, trusted
from plasmacloud.verify.linearizability_html import style as counterexample_style


def _text(name: str, package: str = "plasmacloud.lab.report.html") -> str:
    return (files(package) / name).read_text(encoding="utf-8")


COLOURS = _text("colours.css", "plasmacloud.base")
SVG_STYLE = COLOURS + _text("figures.css")
"""The styles that a standalone figure needs."""

PAGE_STYLE: Markup = trusted(SVG_STYLE + _text("report.css") + counterexample_style())
SCRIPT: Markup = trusted(_text("report.js"))


def policy() -> str:
    """Return a policy that forbids loading any resource and allows only the page's own style and script.

    See Content Security Policy Level 3, hashes: https://www.w3.org/TR/CSP3/#framework-directive-source-list
    """
    return "; ".join(
        (
            "default-src 'none'",
            f"style-src {_hash(PAGE_STYLE)}",
            f"script-src {_hash(SCRIPT)}",
            "base-uri 'none'",
            "form-action 'none'",
        )
    )


def _hash(text: str) -> str:
    digest = base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()
    return f"'sha256-{digest}'"
