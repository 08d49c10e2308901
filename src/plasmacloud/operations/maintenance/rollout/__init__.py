"""The upgrade of a whole cluster with one command.

No server of the cluster installs or runs a package on request, because any machine can call the others and write to
the store. The command logs in with the operator's SSH credentials instead, which also works with every earlier release.
"""
