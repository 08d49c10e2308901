"""A server's images follow the catalog, and no file is lost that the catalog has never known."""

import pytest

from plasmacloud.vmc.model.image_catalog import next_entry
from plasmacloud.vmc.storage.builtin.decisions.catalog_steps import Action, LocalImage, next_action

FIRST = next_entry(None, "v1", "a.raw")
SECOND = next_entry(FIRST, "v2", "a.raw")
DELETED = next_entry(SECOND, "", "")
OLD = LocalImage(version="v1", agreed="v1")
NEW = LocalImage(version="v2", agreed="v2")


@pytest.mark.parametrize(
    ("case", "local", "entry", "action"),
    [
        ("a new server", None, SECOND, Action.FETCH),
        ("a new server and a deleted image", None, DELETED, Action.NONE),
        ("up to date", NEW, SECOND, Action.NONE),
        ("offline during a replacement", OLD, SECOND, Action.FETCH),
        ("offline during a replacement and a deletion", OLD, DELETED, Action.DELETE),
        ("offline during a deletion and a new import", OLD, next_entry(DELETED, "v3", "a.raw"), Action.FETCH),
        ("the first upgraded server", LocalImage(version="v1"), None, Action.PUBLISH),
        ("the second upgraded server", LocalImage(version="v1"), FIRST, Action.AGREE),
        ("another file copied in by hand", LocalImage(version="x"), FIRST, Action.CONFLICT),
        ("copied in again after a deletion", LocalImage(version="v1"), DELETED, Action.PUBLISH),
        ("overwritten by hand", LocalImage(version="x", agreed="v1"), FIRST, Action.PUBLISH),
        ("an empty store", NEW, None, Action.PUBLISH),
        ("a store restored to an earlier version", NEW, FIRST, Action.PUBLISH),
        ("a store restored to an earlier deletion", NEW, next_entry(FIRST, "", ""), Action.PUBLISH),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_the_next_action_follows_from_the_local_file_and_the_catalog_entry(case, local, entry, action):
    assert next_action(local, entry) is action, case
