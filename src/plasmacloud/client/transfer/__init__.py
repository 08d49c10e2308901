"""Bulk transfer of a store's contents: snapshots, etcd data files and the copy from one store to another."""
