"""Checks that running guests make progress: QEMU responds, disk requests complete, and NICs are attached."""
