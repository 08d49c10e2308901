"""The election server's HTTP error types, in addition to those in `common.http_api.problems`."""

from plasmacloud.base.problems import ProblemKind

NOT_LEADER = ProblemKind("not-leader", 409, "This node is not the leader")
STALE_EPOCH = ProblemKind("stale-epoch", 409, "Leadership was lost: a newer epoch exists")
LAG_CRITICAL = ProblemKind("replication-lag-critical", 409, "A replica is too far behind")
NO_CONTENDER = ProblemKind("no-contender", 409, "No other node can take over")
QUORUM_LOST = ProblemKind("quorum-lost", 503, "The database does not accept writes")
ELECTIONS_HELD = ProblemKind("elections-held", 409, "Elections are held off by an operator")
NOTHING_TO_RECOVER = ProblemKind("nothing-to-recover", 409, "There is no split brain to recover from")
BACKEND = ProblemKind("backend-unavailable", 503, "The database is unavailable")
UNFINISHED = ProblemKind("failover-unfinished", 504, "The leader resigned, but no node has taken over yet")
