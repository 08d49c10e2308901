"""The cluster storm: random operations on an installed cluster, with faults during them, judged by a model.

`generator` draws a `schedule` from `operations` and `faults`, and `rounds` executes it on a `rig`. The pure `model`
says what must be true, and `healing`, `audit` and `cleanup` compare the cluster with it.
"""
