"""The error that `verifier.Verifier.identify` raises for a token that it does not accept."""

from plasmacloud.common.authorization.access_tokens import TokenRefused

__all__ = ["TokenRefused"]
