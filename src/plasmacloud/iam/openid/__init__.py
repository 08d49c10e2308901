"""Login through an external OpenID provider, whose statements about a user are verified and then trusted.

The CLI talks to an identity server, which holds the client secret and talks to the provider. Servers keep no state for
a login in progress, so any server can finish a login that another one started.
"""
