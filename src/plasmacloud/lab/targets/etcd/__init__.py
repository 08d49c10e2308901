"""etcd as a target of the lab. It is the reference for ChainFire's results."""
