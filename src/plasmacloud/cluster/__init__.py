"""One machine of a cluster: the roles that it runs, and how it joins and leaves.

A role is one of the servers that `plasma` can run. This package starts them as programs. It lies above the services, so
it reads their records and speaks their protocols with their own declarations.
"""
