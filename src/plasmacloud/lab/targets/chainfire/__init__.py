"""The ChainFire lab target, for the current and the previous release."""
