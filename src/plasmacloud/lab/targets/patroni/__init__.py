"""Patroni, unmodified, with PostgreSQL on three nodes, and a store of three members to find its leader in."""
