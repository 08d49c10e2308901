"""The scenarios that upgrade a cluster from the previous release."""
