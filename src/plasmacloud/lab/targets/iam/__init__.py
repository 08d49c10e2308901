"""The IAM failover suite: checks that exactly the authorized callers are admitted while IAM's dependencies fail.

The lab runs three ChainFire members (the store), two identity servers (`plasma iam serve`) and a service (`plasma vm
serve --iam`). Three callers with logins and three with API tokens call the service continuously. Administrators change
identities ten times a second, and a user logs in every second. After a key replacement, a logged-in caller renews its
tokens and retries once, as `plasma` does.

Each trial injects one of these faults for four seconds, and meanwhile disables a user who sends twenty requests a
second:

- The store's leader, a majority of the store, one identity server or both are killed.
- One identity server or both are partitioned from the store, or the service is partitioned from everything.
- The signing keys are replaced, or aged by a month.
- The service's clock jumps by an hour (x86-64 only).

While no server can accept changes, each change must be rejected as not executed. Afterwards, changes, logins and the
service must recover by themselves, with every acknowledged change and no rejected one.

The evidence has the calls and their outcomes in ``requests.jsonl``, ``logins.jsonl`` and ``revocations.jsonl``.
``states.jsonl`` records what was unavailable and when, and ``states.md`` shows what worked meanwhile.
"""
