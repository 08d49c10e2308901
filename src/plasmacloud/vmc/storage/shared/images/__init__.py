"""Imports and checks images, and creates disks from them."""
