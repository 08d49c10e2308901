"""The console: one sentence that says whether any machine may die, in a page and in the terminal.

`operations.health.snapshot` is what the store says of one moment. Everything that is judged is a pure function of it:
`operations.health.incidents` (hosts
that were lost, and how their VMs came back), `operations.health.risks` (machines that must not die),
`operations.health.advice` (what to do about it) and
`operations.health.verdict` (the sentence). `operations.health.overview` puts them together; `plasma status` prints it,
and `web` serves it.
"""
