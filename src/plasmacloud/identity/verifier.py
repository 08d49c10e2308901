"""Identifies callers and checks their permissions without a call to the identity service."""

from plasmacloud.common.authorization.access_tokens import TokenRefused
from plasmacloud.common.authorization.verifier import Caller, Stale, Verifier, open_verifier

__all__ = ["Caller", "Stale", "TokenRefused", "Verifier", "open_verifier"]
