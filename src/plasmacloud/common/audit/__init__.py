"""The audit log: one verifiable record of changes and denied requests, shared by all authenticating services.

**One chain for all writers.** Each entry contains the digest of the previous one (`chain`). With one chain per process,
deleting a whole chain would leave no gap. Writers compare and swap one key, `entries.HEAD`, in the same transaction as
their entries (`store`), so the store orders them. Conflicts are rare because writers batch.

**The log lives in the store**, where every authorised reader finds it and a lost machine takes none of it along. Anyone
with write access to the store could therefore rewrite the whole chain. A digest kept elsewhere detects that: `plasma
audit verify` keeps one on the machine where it runs, and each line of an export contains one.

**A change is acknowledged after it is logged.** IAM changes are logged in the same transaction (`iam.changes`). Other
changes to the store are preceded by an *intent*, which their entry replaces. If the server dies first, the intent
becomes the entry (`store.adopt_intent`). Requests that must work without the store, such as an election's failover,
wait only briefly, and their entries are buffered in the process up to a limit (`pending`).

**Refusals are rate-limited**, because anyone can cause them. Identical refusals become one entry with a count, and
beyond a budget they are only counted. Changes have no such budget, since their authors are authenticated.

**Old entries expire** from the front (`store.forget`). The last expired entry leaves its digest, against which the rest
is verified, and a new entry records the expiry. If that entry is missing, the log was truncated by someone else.
"""
