"""The store's key prefixes are declared in one module."""

import re
from pathlib import Path

import plasmacloud
from plasmacloud.base import store_keys

PACKAGE = Path(plasmacloud.__file__).parent


def test_no_other_module_of_the_product_spells_out_a_key_prefix():
    literal = re.compile(rf'"({store_keys.CONTROL_PLANE}|{store_keys.OBJECT_STORE})')
    product = (path for path in PACKAGE.rglob("*.py") if not path.is_relative_to(PACKAGE / "lab"))
    assert [path for path in product if literal.search(path.read_text())] == [Path(store_keys.__file__)]
