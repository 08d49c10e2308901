"""Builds the wheel and the Debian package that servers install. Run: ./dev package"""
