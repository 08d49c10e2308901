"""The crash harness: whatever an operation has acknowledged survives a power cut at any point.

::

    crashes = CrashHarness(tmp_path)
    with crashes.recording(b"old"):
        write_durably(crashes.root / "file", b"new")
        crashes.acknowledge(b"new")
    crashes.verify((crashes.root / "file").read_bytes)

The code under test runs once, on real files. Every sync and every acknowledgement is a crash point. For each of them,
`verify` rebuilds the directory as several power cuts would leave it, and recovers from it. `model` says what is lost.
"""

from support.crashes.harness import CrashHarness

__all__ = ["CrashHarness"]
