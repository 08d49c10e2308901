"""Finds the Patroni programs. `plasma lab init --example patroni` copies a program that imports this module."""

from plasmacloud.lab.targets.patroni.programs import find_patroni, patroni_problem

__all__ = ["find_patroni", "patroni_problem"]
