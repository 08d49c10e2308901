"""The identity service, which is the only writer of IAM records and the only issuer of tokens.

Other services verify tokens without it (`plasmacloud.identity`). It is stateless, so any number of servers
may run.
"""
