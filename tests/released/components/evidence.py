"""The evidence of `plasma lab run vm-host-death`: it is intact, and is judged as it was, whether it passed or not."""

import re
import subprocess

from user_machine import Wrong

from .common import sha


def make(cloud):
    evidence = cloud.data / "evidence"
    words = ["lab", "run", "vm-host-death", "--trials", "1", "--seed", "7", "--out", "evidence"]
    subprocess.run([cloud.checkout / ".venv/bin/plasma", *words], cwd=cloud.data)  # a busy machine may be too slow
    names = [line[66:] for line in (evidence / "MANIFEST.sha256").read_text().splitlines()]
    for file in (evidence / name for name in names):  # without the folders of this machine
        told = file.read_bytes()
        file.write_bytes(told.replace(bytes(cloud.checkout), b"/checkout").replace(bytes(cloud.data), b"/run"))
    sums = [f"{sha((evidence / name).read_bytes())}  {name}\n" for name in names]
    (evidence / "MANIFEST.sha256").write_text("".join(sums))
    code, report, _ = cloud.attempt("lab", "report", evidence)
    told = (r"ticked elsewhere after [\d.]+ s", r"\d of 1 scenarios passed", r"\d+ acknowledged writes, 0 lost")
    return {"code": code, "says": [re.search(each, report)[0] for each in (*told, "the evidence is intact")]}


def check(cloud, expected):
    words = ["lab", "report", cloud.data / "evidence", "--html", cloud.folder / "again.html"]
    said = cloud.run(*words, codes=(expected["code"],))
    for words in expected["says"]:
        if words not in said:
            raise Wrong(f"the report does not say {words!r}")
    return "vm-host-death judged again, intact"
