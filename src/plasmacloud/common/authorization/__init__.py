"""Who calls and what he may do, as every service finds out by itself.

The identity service (`plasmacloud.iam`) writes the records; each service has a copy of the public ones and decides
without asking anybody (`verifier`). So a service runs on when the identity service, or the store, is away.
"""
