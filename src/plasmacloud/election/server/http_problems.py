"""Why an election server may refuse a call, besides what every server may say (`common.http_api.problems`)."""

from plasmacloud.common.http_api.problems import ProblemKind

NOT_LEADER = ProblemKind("not-leader", 409, "Another node leads, or none does")
STALE_EPOCH = ProblemKind("stale-epoch", 409, "Leadership was lost: the epoch was raised by somebody else")
LAG_CRITICAL = ProblemKind("replication-lag-critical", 409, "A replica is too far behind")
NO_CONTENDER = ProblemKind("no-contender", 409, "Nobody is there to take over")
QUORUM_LOST = ProblemKind("quorum-lost", 503, "The database takes no writes")
ELECTIONS_HELD = ProblemKind("elections-held", 409, "Elections are held off by an operator")
NOTHING_TO_RECOVER = ProblemKind("nothing-to-recover", 409, "There is no split brain to recover from")
BACKEND = ProblemKind("backend-unavailable", 503, "The database does not answer")
UNFINISHED = ProblemKind("failover-unfinished", 504, "Leadership was given up, and nobody has taken it yet")
