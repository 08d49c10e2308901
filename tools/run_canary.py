"""Run `plasma lab run ... --out=DIRECTORY` for a canary, and succeed only if the lab has noticed its second writer."""

import json
import subprocess
import sys
from pathlib import Path


def main(command: list[str]) -> int:
    out = next(Path(word.removeprefix("--out=")) for word in command if word.startswith("--out="))
    if subprocess.run(command, check=False).returncode != 1:
        return 1
    (result,) = json.loads((out / "report.json").read_text())["results"]
    return 0 if any((it["name"], it["verdict"]) == ("one-writer", "FAIL") for it in result["checks"]) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
