"""Runs two `plasma` commands as one node: ``python -m … STORE... -- SERVICE...``.

When either process exits, both are stopped, the service first.
"""

import functools
import os
import signal
import sys

from plasmacloud.base.process import die_with_parent, launch

_STOP_S = 10.0


def main(words: list[str]) -> int:
    """Run both commands and return the exit status of the one that exits first."""
    at, parent = words.index("--"), os.getpid()
    store, service = (
        launch([sys.executable, "-m", "plasmacloud", *each], preexec_fn=functools.partial(die_with_parent, parent))
        for each in (words[:at], words[at + 1 :])
    )
    signal.signal(signal.SIGTERM, lambda *_: service.terminate())
    status = os.waitstatus_to_exitcode(os.wait()[1])
    for child in (service, store):
        child.terminate()
        child.wait(_STOP_S)
    return status if status >= 0 else 128 - status


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
