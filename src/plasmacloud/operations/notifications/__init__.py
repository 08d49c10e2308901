"""Notifies operators when a problem persists and when it is resolved."""
