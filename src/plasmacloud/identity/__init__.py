"""Authentication and authorisation, performed locally by every service.

The identity service (`plasmacloud.iam`) writes the records. Each service mirrors the public ones and decides without a
network call (`verifier`), so it keeps working while the identity service or the store is down.
"""
