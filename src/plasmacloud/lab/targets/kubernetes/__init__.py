"""The Kubernetes lab target: an unmodified kube-apiserver on ChainFire, and on etcd for comparison."""
