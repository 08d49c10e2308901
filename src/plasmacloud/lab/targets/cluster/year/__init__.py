"""The suite ``cluster-year``: twelve compressed months of routine operation on one installed cluster.

`calendar` says what happens when, and `routine` and `maintenance` do it with the cluster storm's operations. `rig`
compares the cluster with the storm's model after each event, and `checks` turns the `observations` into a verdict.
`witness` has what differs in ``cluster-year-witness``.
"""
