"""The suite `vm-lifecycle`: power cuts while a guest is installed, extended, snapshotted, rolled back and cloned."""
