"""Samples as others send and want them. Pure; what cannot be read is `BadData`."""
