"""The Patroni suite: unmodified Patroni and PostgreSQL on three nodes, with a three-member store as the DCS."""
