"""How a host drives QEMU: its command line, its monitor and its connection to a disk."""
