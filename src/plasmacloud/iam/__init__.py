"""The identity service: the only one that writes identities, and makes tokens.

Whoever checks them does so without it (`plasmacloud.common.authorization`). It keeps nothing: any number of them may
run.
"""
