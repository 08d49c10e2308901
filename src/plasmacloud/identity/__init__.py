"""The documented Python API for services that check IAM tokens. `common.authorization` implements it."""
