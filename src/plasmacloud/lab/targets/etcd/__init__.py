"""The etcd lab target, which is the reference for ChainFire's results."""
