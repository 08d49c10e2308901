"""Import path used by users' copies of the Patroni example. The Patroni target is in `lab.targets.patroni`."""
