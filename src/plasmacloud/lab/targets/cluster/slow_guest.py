"""A guest that takes its time to shut down, and counts its clean shutdowns on its disk."""

from typing import Final

SHUTDOWN_S: Final = 10
_PROGRAM: Final = bytes.fromhex(
    "31c0 8ed8 8ec0 89d5"  # ds = es = 0; bp = the boot drive
    "b80102 bb007e b90200 b600 cd13"  # read sector 1 to 0x7e00
    "ba0206 b80001 ef"  # enable the ACPI power button
    "baf803 b062ee b06fee ee b074ee b00aee"  # print "boot"
    "ba0006 fb"  # select the ACPI status register; sti
    "f4 ed f6c401 74f9"  # sleep until the button is pressed
    "b9b600 f4 e2fd"  # sleep for 182 clock ticks
    "fe06007e"  # count this shutdown
    "b80103 bb007e b90200 89ea b600 cd13"  # write sector 1
    "baf803 b06fee b066ee ee b00aee"  # print "off"
    "ba0406 b80020 ef f4"  # power off
)
IMAGE: Final = (_PROGRAM.ljust(510, b"\0") + b"\x55\xaa").ljust(1 << 20, b"\0")


def clean_shutdowns(disk: bytes) -> int:
    """Return how often the guest has finished its shutdown."""
    return disk[512]
