"""Run `plasma lab run ... --out=DIRECTORY` for a canary, and succeed only if the lab has noticed its defect."""

import json
import subprocess
import sys
from pathlib import Path

MUST_FAIL = {"vmc-canary": "one-writer", "iam-canary": "let-in"}
"""The check that exposes the defect of each deliberately broken target."""


def main(command: list[str]) -> int:
    out = next(Path(word.removeprefix("--out=")) for word in command if word.startswith("--out="))
    if subprocess.run(command, check=False).returncode != 1:
        return 1
    (result,) = json.loads((out / "report.json").read_text())["results"]
    failed = {check["name"] for check in result["checks"] if check["verdict"] == "FAIL"}
    return 0 if MUST_FAIL[result["target"]] in failed else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
