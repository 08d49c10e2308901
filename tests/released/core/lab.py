"""Judge the lab's stored evidence and histories again."""

from user_machine import (
    Wrong,
)


def open_evidence(machine, expected):
    """`plasma lab report` comes to the same verdict, and says that the evidence is intact."""
    said = machine.plasma("lab", "report", machine.folder / "evidence", "--html", machine.folder / "again.html")
    for words in expected["says"]:
        if words not in said:
            raise Wrong(f"the report does not say {words!r}")
    return f"{expected['scenarios']} judged again, intact"


def open_histories(machine, expected):
    for name, (code, answer, *flags) in expected["histories"].items():
        said = machine.plasma("lab", "check-history", machine.folder / name, *flags, codes=(code,))
        if answer not in said:
            raise Wrong(f"{name}: {said.strip().splitlines()[-1]}, and it is {answer!r}")
    return f"{len(expected['histories'])} files, each with its answer"
