"""Bulk transfer of a store's contents: snapshots, etcd data files and store-to-store copies."""
