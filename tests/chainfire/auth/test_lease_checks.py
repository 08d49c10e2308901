"""The cached permission check for a lease's keys is correct and avoids scanning them."""

from types import SimpleNamespace

from hypothesis import given
from hypothesis import strategies as st

from plasmacloud.chainfire.auth.lease_checks import LeaseChecks
from plasmacloud.chainfire.mvcc.lease_table import LeaseTable

MINE = [b"a", b"b", b"c"]
KEYS = [*MINE, b"x", b"y"]


class Writable:
    """A set of writable keys that counts its lookups."""

    def __init__(self) -> None:
        self.lookups = 0

    def has(self, key: bytes) -> bool:
        self.lookups += 1
        return key in MINE


steps = st.lists(
    st.tuples(st.sampled_from(["mine", "refused", "other", "gone"]), st.lists(st.sampled_from(KEYS), max_size=3)),
    max_size=30,
)


@given(steps)
def test_the_cached_check_agrees_with_checking_every_key(steps: list[tuple[str, list[bytes]]]) -> None:
    leases = LeaseTable()
    leases.grant(7, 60, 1)
    lease = leases.get(7)
    assert lease is not None
    checks, writable = LeaseChecks(), Writable()
    for step, keys in steps:
        if step in ("mine", "refused"):  # A put that is checked first, and may still be refused.
            attaching = [key for key in keys if key in MINE]
            allowed = checks.covers(writable, lease, attaching)
            assert allowed == (lease.keys <= set(MINE))
            if not allowed or step == "refused":
                continue
            keys = attaching
        for key in keys:
            leases.attach(key, 0 if step == "gone" else 7)


def test_attaching_a_key_does_not_recheck_the_other_keys_of_the_lease() -> None:
    leases = LeaseTable()
    leases.grant(7, 60, 1)
    lease = leases.get(7)
    assert lease is not None
    checks, writable = LeaseChecks(), Writable()
    MINE.extend(b"%d" % number for number in range(1000))
    try:
        for key in MINE[3:]:
            assert checks.covers(writable, lease, [key])
            leases.attach(key, 7)
    finally:
        del MINE[3:]
    assert writable.lookups == 0


def test_a_cached_result_applies_neither_to_other_permissions_nor_to_a_new_lease_with_the_same_id() -> None:
    def lease_with(key: bytes, granted_at: int):
        leases = LeaseTable()
        leases.grant(7, 60, granted_at)
        leases.attach(key, 7)
        return leases.get(7)

    checks, writable, lease = LeaseChecks(), Writable(), lease_with(b"a", 1)
    assert checks.covers(writable, lease)
    assert not checks.covers(SimpleNamespace(has=lambda _key: False), lease)
    assert not checks.covers(writable, lease_with(b"x", 2))
