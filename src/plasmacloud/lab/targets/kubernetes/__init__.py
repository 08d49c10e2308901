"""The Kubernetes lab target: an unmodified kube-apiserver on ChainFire, and on etcd for comparison.

Eight clients create ConfigMaps while the lab kills and restarts the store's leader. The API server runs with its
defaults, except that it listens on loopback and compacts every two seconds. At the end it is restarted, so that the
objects are read back from the store.
"""
