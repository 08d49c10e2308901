"""One machine of a cluster: the roles that it runs, and how it joins and leaves.

This package only starts programs, reads files and speaks public protocols. A role is one of the servers that `plasma`
can run.
"""
