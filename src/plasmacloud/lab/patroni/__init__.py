"""What users' copies of the Patroni example import. The Patroni target itself is in `lab.targets.patroni`."""
