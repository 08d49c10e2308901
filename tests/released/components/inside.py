"""Runs with the checkout's Python: one `plasma` command for each line of input, in a fork, which saves the imports."""

import contextlib
import importlib
import json
import os
import re
import signal
import sys
import tempfile
import traceback
from importlib.metadata import entry_points

KEPT = re.compile(r"(plasmacloud\.(cli|client|base|rpc|vmc|console|networks|control)|rich|uvloop)(\.\w+)*")
"""Modules that start no threads. When a second command has needed one, all later ones find it imported."""

(entry,) = entry_points(group="console_scripts", name="plasma")
main, needed_before = entry.load(), set()


def run(words, environment, limit_s):
    sys.argv = ["plasma", *words]
    os.environ.clear()
    os.environ.update(environment)
    signal.alarm(limit_s)
    try:
        main()
    except SystemExit as end:
        return int(end.code or 0)
    except BaseException:  # noqa: BLE001 - reported as the interpreter would
        traceback.print_exc()
        return 70
    return 0


for line in sys.stdin:
    files = out, err, modules = [tempfile.TemporaryFile("w+") for _ in range(3)]  # noqa: SIM115 - closed below
    if (child := os.fork()) == 0:
        for number, file in enumerate((open(os.devnull), out, err)):  # noqa: SIM115 - the child exits
            os.dup2(file.fileno(), number)
        code = run(*json.loads(line))
        print(*filter(KEPT.fullmatch, [*sys.modules]), file=modules)
        for file in (sys.stdout, sys.stderr, modules):
            file.flush()
        os._exit(code)
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    for file in files:
        file.seek(0)
    with out, err, modules:
        print(json.dumps([code, out.read(), err.read()]), flush=True)
        needed = modules.read().split()
    for name in needed:
        if name in needed_before:
            with contextlib.suppress(ImportError):  # it only saves time
                importlib.import_module(name)
    needed_before.update(needed)
