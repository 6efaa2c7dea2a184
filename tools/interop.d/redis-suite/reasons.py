"""Why tests of Valkey's suite fail or are not run.

Every test that runs and fails counts as a failure, unless its reason is `INTERNALS`.
"""

import re

UNEXPLAINED = "unexplained"
INTERNALS = "inspects Valkey's internals"

# A pattern is searched in the test's name and in the first line of its message, which follows on a
# new line. The suite cuts off the first ten characters of an error reply.
REASONS = [
    (
        INTERNALS,
        r"HyperLogLog self test|PFDEBUG|promote from sparse|hll-sparse-max-bytes|sparse encoding stress"
        r"|cache invalidation works|RESTORE can set L[RF]U|^XADD with LIMIT consecutive"
        r"|^XTRIM with LIMIT delete entries|increase dirty|number_of_cached_scripts"
        r"|total_blocking_keys_on_nokey|^Tracking info is correct|^Test ASYNC flushall"
        r"|^expired_fields metric|keys_with_volatile_items tracking|is not replicating|import-mode"
        # HLEN must count the fields that have expired and are not deleted yet.
        r"|on expired field|expired field (is removed )?without|^HRANDFIELD - CASE 4|loads expired hash fields"
        r"|expired during RDB load",
    ),
    (
        "uses a command that Tandem does not have",
        r"not supported: |n (sub)?command '|block on waitaof|^CLUSTER RESET|^MIGRATE |\"dump\": no such variable",
    ),
    (
        "needs a setting that Tandem does not have or ignores",
        r"SET failed \(possibly related|allow-omm|invalidation message of eviction keys",
    ),
    ("expects a long script to block other clients", r"^Timedout |test (function|script) kill|script timeout"),
    (
        "expects invalidations to be synchronous and exact",
        r"(?i)^[^\n]*(tracking|invalidations of|GETREDIR|gets notification after)",
    ),
    (
        "expects a detail of Valkey's implementation",
        r"crossing pole search|very long nested loops|Loading from legacy",
    ),
    ("exceeds the size limit of a key or a value", r"exceeds maximum allowed size|the key is too large"),
    ("exceeds a limit of scripts", r"ran for too long|nested over 128 levels|for Lua's stack"),
    ("calls WAIT or loadstring in a script", r"do not block on wait\n|global variable 'loadstring'"),
    ("expects a reply that Valkey 9.1 no longer gives", r"'\*NOSUB\*'|Unexpected engine in script"),
    (
        "expects blocked clients to be served atomically with the push",
        r"^PUSH resulting from BRPOPLPUSH affect WATCH|^BZMPOP with multiple blocked clients",
    ),
    ("expects the keyspace event `new`", r"^Keyspace notifications: new key test"),
    ("expects an expiry time that is exact to the millisecond", r"^PEXPIRETIME returns absolute"),
]

# A pattern is searched in the suite's explanation.
SKIPS = [
    ("needs DEBUG", r"needs:debug denied"),
    ("reads Valkey's replication stream or RDB files", r"needs:(repl|save) denied"),
    ("starts or restarts servers, or needs a new one", r"on external server"),
    ("needs gigabytes of memory", r"large memory flag"),
]


def reason_of(failure: str) -> str:
    return next((reason for reason, it in REASONS if re.search(it, failure)), UNEXPLAINED)


def reason_of_skip(explanation: str) -> str:
    return next((reason for reason, it in SKIPS if re.search(it, explanation)), explanation)
