"""Key and key range helpers, re-exported from `plasmacloud.base.keys`."""

from plasmacloud.base.keys import FIRST_KEY, TO_THE_END, Key, after, encode, key_range, prefix_end

__all__ = ["FIRST_KEY", "TO_THE_END", "Key", "after", "encode", "key_range", "prefix_end"]
