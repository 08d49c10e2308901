"""Fetches the programs that `./dev` needs and this machine lacks, with or without root."""
