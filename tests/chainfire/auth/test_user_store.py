"""The user store follows etcd's rules for permissions, refusals and the auth revision."""

from collections.abc import Callable

import pytest

from plasmacloud.chainfire.auth import errors
from plasmacloud.chainfire.auth.records import READ, READWRITE, WRITE, Permission, decode_users
from plasmacloud.chainfire.auth.user_store import NOBODY, Identity, UserStore
from plasmacloud.chainfire.mvcc.errors import RefusalKind, RpcRefusal


def refused(call: Callable[[], object]) -> RefusalKind | None:
    try:
        call()
    except RpcRefusal as refusal:
        return refusal.refusal
    return None


@pytest.fixture
def users() -> UserStore:
    """Enable auth with two users: root, and ann, who may read the prefix ``a`` and write the key ``b``."""
    store = UserStore()
    store.add_user("root", b"hash", no_password=False)
    store.grant_role("root", "root")
    store.add_user("ann", b"hash", no_password=False)
    store.add_role("clerk")
    store.grant_permission("clerk", Permission(READ, b"a", b"b"))
    store.grant_permission("clerk", Permission(WRITE, b"b"))
    store.grant_role("ann", "clerk")
    store.enable()
    return store


def current_identity(users: UserStore, name: str) -> Identity:
    return users.identity(name)


def test_access_is_limited_to_the_ranges_of_the_users_roles(users: UserStore) -> None:
    ann, root = current_identity(users, "ann"), current_identity(users, "root")
    assert refused(lambda: users.check_read(ann, b"a", b"b")) is None
    assert refused(lambda: users.check_read(ann, b"a", b"c")) == errors.PERMISSION_DENIED
    assert refused(lambda: users.check_read(ann, b"b", b"")) == errors.PERMISSION_DENIED
    assert refused(lambda: users.check_write(ann, b"b")) is None
    assert refused(lambda: users.check_write(ann, b"a")) == errors.PERMISSION_DENIED
    assert refused(lambda: users.check_root(ann)) == errors.PERMISSION_DENIED
    assert refused(lambda: users.check_write(root, b"\0", b"\0")) is None
    assert refused(lambda: users.check_root(root)) is None


def test_anonymous_and_unknown_users_are_refused(users: UserStore) -> None:
    assert refused(lambda: users.check_read(NOBODY, b"a", b"")) == errors.USER_EMPTY
    assert refused(lambda: users.check_root(NOBODY)) == errors.USER_EMPTY
    assert refused(lambda: users.check_read(current_identity(users, "bob"), b"a", b"")) == errors.PERMISSION_DENIED
    assert refused(lambda: users.check_root(current_identity(users, "bob"))) == errors.USER_NOT_FOUND


def test_changing_a_password_or_recreating_a_user_invalidates_earlier_identities(users: UserStore) -> None:
    before = current_identity(users, "ann")
    users.add_role("another")
    assert refused(lambda: users.check_read(before, b"a", b"")) is None
    users.change_password("ann", b"new")
    assert refused(lambda: users.check_read(before, b"a", b"")) == errors.OLD_REVISION
    before = current_identity(users, "ann")
    users.delete_user("ann")
    assert refused(lambda: users.check_read(before, b"a", b"")) == errors.PERMISSION_DENIED
    users.add_user("ann", b"hash", no_password=False)
    assert refused(lambda: users.check_read(before, b"a", b"")) == errors.OLD_REVISION


def test_a_stale_auth_revision_fails_key_checks_but_passes_the_root_check(users: UserStore) -> None:
    revision = users.revision
    assert refused(lambda: users.check_read(users.identity("root", revision), b"a", b"")) is None
    users.add_role("another")
    assert refused(lambda: users.check_read(users.identity("root", revision), b"a", b"")) == errors.OLD_REVISION
    assert refused(lambda: users.check_root(users.identity("root", revision))) is None


def test_revoking_a_permission_or_deleting_a_role_takes_effect_immediately(users: UserStore) -> None:
    users.revoke_permission("clerk", b"a", b"b")
    assert refused(lambda: users.check_read(current_identity(users, "ann"), b"a", b"")) == errors.PERMISSION_DENIED
    assert refused(lambda: users.check_write(current_identity(users, "ann"), b"b")) is None
    users.delete_role("clerk")
    assert refused(lambda: users.check_write(current_identity(users, "ann"), b"b")) == errors.PERMISSION_DENIED
    assert users.user("ann").roles == ()


def test_a_permission_on_the_same_range_is_replaced(users: UserStore) -> None:
    users.grant_permission("clerk", Permission(READWRITE, b"b"))
    assert users.role("clerk").permissions == (Permission(READ, b"a", b"b"), Permission(READWRITE, b"b"))


def test_root_cannot_be_removed_while_auth_is_enabled(users: UserStore) -> None:
    for change in (
        lambda: users.delete_user("root"),
        lambda: users.revoke_role("root", "root"),
        lambda: users.delete_role("root"),
    ):
        assert refused(change) == errors.INVALID_MANAGEMENT
    users.disable()
    users.delete_user("root")
    assert refused(users.enable) == errors.NO_ROOT_USER
    users.add_user("root", b"", no_password=True)
    assert refused(users.enable) == errors.NO_ROOT_ROLE


REFUSED: list[tuple[Callable[[UserStore], object], RefusalKind]] = [
    (lambda users: users.add_user("", b"", no_password=True), errors.USER_EMPTY),
    (lambda users: users.add_user("ann", b"", no_password=True), errors.USER_EXISTS),
    (lambda users: users.delete_user("bob"), errors.USER_NOT_FOUND),
    (lambda users: users.change_password("bob", b""), errors.USER_NOT_FOUND),
    (lambda users: users.grant_role("bob", "clerk"), errors.USER_NOT_FOUND),
    (lambda users: users.grant_role("ann", "none"), errors.ROLE_NOT_FOUND),
    (lambda users: users.revoke_role("ann", "none"), errors.ROLE_NOT_GRANTED),
    (lambda users: users.add_role(""), errors.ROLE_EMPTY),
    (lambda users: users.add_role("clerk"), errors.ROLE_EXISTS),
    (lambda users: users.delete_role("none"), errors.ROLE_NOT_FOUND),
    (lambda users: users.grant_permission("clerk", None), errors.PERMISSION_NOT_GIVEN),
    (lambda users: users.grant_permission("clerk", Permission(READ, b"")), errors.INVALID_MANAGEMENT),
    (lambda users: users.grant_permission("clerk", Permission(READ, b"b", b"a")), errors.INVALID_MANAGEMENT),
    (lambda users: users.grant_permission("none", Permission(READ, b"a")), errors.ROLE_NOT_FOUND),
    (lambda users: users.revoke_permission("clerk", b"a", b""), errors.PERMISSION_NOT_GRANTED),
]


def test_a_refused_change_leaves_the_user_store_unchanged(users: UserStore) -> None:
    before = users.encode()
    for change, why in REFUSED:
        assert refused(lambda change=change: change(users)) == why  # type: ignore[misc]
    assert users.encode() == before


def test_repeating_an_enable_or_a_role_grant_changes_nothing(users: UserStore) -> None:
    before = users.encode()
    users.enable()
    users.grant_role("ann", "clerk")
    assert users.encode() == before


def test_the_user_store_round_trips_through_its_encoding(users: UserStore) -> None:
    again = UserStore()
    again.load(decode_users(users.encode()))
    assert again.encode() == users.encode()
    assert again.enabled
    assert refused(lambda: again.check_read(current_identity(again, "ann"), b"a", b"b")) is None


def test_an_empty_user_store_encodes_to_no_bytes() -> None:
    assert UserStore().encode() == b""
