"""The user manual: the tables that are generated from the code, and which other names it mentions."""

import re
import subprocess
import sys

from user_machine import OPEN_S

REFERENCES = ("configuration-keys", "ec2-actions", "metrics", "scenarios", "vm-settings")
NOT_FOR_USERS = ("changelog.md", "contributing.md", "contributors/")


def build(folder):
    """Return the text of each page for users, by its path."""
    subprocess.run([sys.executable, "-m", "tools.manual", folder], check=True, timeout=4 * OPEN_S)
    pages = {str(file.relative_to(folder)): file.read_text() for file in sorted(folder.rglob("*.md"))}
    return {name: text for name, text in pages.items() if not name.startswith(NOT_FOR_USERS)}


def first_column(text):
    return [
        name for cell in re.findall(r"^\| \[?(`.*?) \|", text, re.M) for name in re.findall(r"`([^-`][^` ]*)`", cell)
    ]


def references(pages):
    """Return the names in the generated tables. A server has them all, but shows many only in some states."""
    text = {name: pages[f"reference/{name}.md"] for name in REFERENCES}
    roles = re.findall(r"^## `(\[\w+\])`\n(.*?)(?=^## |\Z)", text["configuration-keys"], re.M | re.S)
    return {
        "server.toml": {role: first_column(table) for role, table in roles},
        "names": {name: first_column(text[name]) for name in ("ec2-actions", "scenarios", "vm-settings")},
        "metrics": {name: [kind] for name, kind in re.findall(r"^\| `(\w+)` \| (\w+) \|", text["metrics"], re.M)},
    }


def python_names(pages, known):
    """Return [module, name] for each name in the table of python.md and each ``known`` one. A * stands for all."""
    rows = re.findall(r"^\| `([\w.]+)` \| (.*) \|$", pages["reference/python.md"], re.M)
    listed = [(module, name) for module, names in rows for name in re.findall(r"`(\w+)`", names) or "*"]
    return listed + [name.rsplit(".", 1) for name in known]


def only_documented(found, pages):
    """Leave out the variables, keys of files, and Python attributes and parameters that no page mentions."""

    def words_of(texts):
        return {word for text in texts for word in re.findall(r"[\w-]+", text)}

    everywhere = words_of(pages.values())
    guides = (text for text in pages.values() if "```python" in text)
    in_code = words_of(code for text in guides for code in re.findall(r"```python.*?```|`[^`\n]+`", text, re.S))

    def is_shown(word):  # such as `get`, `get(prefix=)`, `get(!1)` or `OK=0`
        return re.fullmatch(r"[A-Z_]+=.*|is-a-\w+", word) or {*re.findall(r"[A-Za-z_]\w*", word)} <= in_code

    return found | {
        "environment": {name: [] for name in found["environment"] if name in everywhere},
        "keys of files": {name: {*keys} & everywhere for name, keys in found["keys of files"].items()},
        "Python": {name: [*filter(is_shown, words)] for name, words in found["Python"].items()},
    }
