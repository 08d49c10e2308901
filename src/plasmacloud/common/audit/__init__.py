"""Who has changed what, and who was refused: one log of all services that know their callers, which can be verified.

**One chain for all writers.** Each entry has the digest of the one before it (`chain`). With a chain for each process,
whoever removes a whole chain would leave no gap. Writers compare and write one key, `entries.HEAD`, in the same
transaction as their entries (`store`), so the store puts them in order; few meet, because each writes in batches.

**In the store**, because everybody who may look for it finds it there, and a lost machine takes nothing along. So who
can write to the store can write the whole chain anew. The digest of an entry that somebody has kept elsewhere tells:
`plasma audit verify` keeps one on the machine where it runs, and each line of an export has one.

**A change is answered when it is in the log**; identities are changed in the same transaction (`iam.changes`). When the
store is silent, answers do not wait for it for long: entries wait in the process then, up to a limit (`pending`).

**Refusals cost anybody nothing**, so they are bounded: alike ones are one entry with a number, and beyond a budget they
are only counted. Changes are not, since whoever makes them is known.

**Old entries go** (`store.forget`), from the front. The last one that went leaves its digest, by which the rest is
verified, and an entry says so: if it is missing, somebody else has removed them.
"""
