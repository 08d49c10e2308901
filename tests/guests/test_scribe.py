"""The formats of the scribe guest. The cluster storm's own test boots it."""

import pytest

from plasmacloud.guests import scribe


@pytest.mark.parametrize("drive", [0, 1])
@pytest.mark.parametrize("offset", [0, 516, 1000, 5000, scribe.LOG_BYTES + 1, -1])
def test_a_flipped_bit_is_found_in_every_part_of_a_grown_disk(drive, offset):
    content = bytearray(scribe.disk_content(drive, (7, 7, 9)) + bytes(4096))
    assert scribe.read_log(drive, content) == (7, 7, 9)
    content[offset] ^= 1
    with pytest.raises(ValueError, match="1 wrong sectors"):
        scribe.read_log(drive, content)


def test_a_report_that_was_cut_off_is_ignored():
    line = b"=070000000500010007000000020009000000\n"
    assert scribe.read_reports(line[9:] + line[:9] + line + line[:-1]) == [scribe.Report(7, 5, 1, 7, 2, 9)]
