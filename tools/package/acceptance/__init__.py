"""Follows the manual with the Debian package on three systemd-nspawn machines. Run: ./dev package test"""
