"""What client libraries and applications send to learn about a server, and what they accept.

Each probe was derived by reading the files that it names: a GitHub repository, and paths in it.
The commands include those of common options, such as a database or a client name. A step fails if
the software would stop, log an error, choose a path that cannot work, or show a blank.
"""

from dataclasses import dataclass

import checks as c
from checks import ARRAY, FAILS, IGNORED, OK, PONG, SUCCEEDS, Check, RefusesValkey

# A command in the shell's syntax, and the checks of its reply.
Step = tuple[str, *tuple[Check, ...]]

# Stands for HELLO's option AUTH. A probe without it logs in with the command AUTH.
LOGIN = "<login>"


@dataclass(frozen=True)
class Probe:
    """The steps run in order, on a connection of their own."""

    software: str
    repository: str
    files: str
    steps: list[Step]


HELLO = f"HELLO 3 {LOGIN}"
SELECT: Step = ("SELECT 1", OK)
SET_NAME: Step = ("CLIENT SETNAME app", OK)
SET_INFO: list[Step] = [
    ("CLIENT SETINFO LIB-NAME library(framework_v1.0)", IGNORED),
    ("CLIENT SETINFO LIB-VER 1.0.0", IGNORED),
]
MAINTENANCE: Step = ("CLIENT MAINT_NOTIFICATIONS ON moving-endpoint-type internal-ip", IGNORED)
TRACKING: Step = ("CLIENT TRACKING ON", OK)
IS_REDIS = RefusesValkey(c.equals("server", "redis"))

LIBRARIES = [
    Probe("redis-py", "redis/redis-py", "redis/connection.py", [
        (HELLO, c.integers("proto"), c.equals("proto", "3")),
        MAINTENANCE, SET_NAME, *SET_INFO, SELECT,
    ]),
    Probe("redis-py, client-side cache", "redis/redis-py", "redis/connection.py", [
        (HELLO, IS_REDIS, c.at_least("7.4.0", "version")),
        TRACKING,
    ]),
    Probe("Jedis", "redis/jedis", "src/main/java/redis/clients/jedis/Connection.java", [
        (HELLO, c.integers("proto")),
        ("CLIENT SETNAME app", IGNORED), *SET_INFO, SELECT,
    ]),
    Probe("Jedis, client-side cache", "redis/jedis",
          "src/main/java/redis/clients/jedis/csc/CacheConnection.java", [
        (HELLO, IS_REDIS, c.at_least("7.4", "version")),
        TRACKING,
    ]),
    Probe("Lettuce", "redis/lettuce", "src/main/java/io/lettuce/core/RedisHandshake.java", [
        (f"{HELLO} SETNAME app", c.integers("id"), c.strings("mode version role")),
        SELECT, *SET_INFO, MAINTENANCE,
    ]),
    Probe("Redisson", "redisson/redisson",
          "redisson/src/main/java/org/redisson/client/handler/BaseConnectionHandler.java "
          "redisson/src/main/java/org/redisson/connection/ReplicatedConnectionManager.java", [
        ("HELLO 3", SUCCEEDS), SELECT, SET_NAME, ("PING", PONG),
        ("INFO REPLICATION", c.equals("role", "master")),
    ]),
    Probe("Redisson, locks", "redisson/redisson",
          "redisson/src/main/java/org/redisson/command/CommandAsyncService.java", [
        ("WAIT 0 0", c.succeeds_or("^ERR unknown command.*(?i:WAIT)")),
        ("WAITAOF 0 0 0", c.succeeds_or("^ERR unknown command.*(?i:WAITAOF)")),
        ("INFO ALL", c.numbers("connected_slaves")),
    ]),
    Probe("Redisson, maps", "redisson/redisson",
          "redisson/src/main/java/org/redisson/RedissonMapCache.java "
          "redisson/src/main/java/org/redisson/RedissonMapsImport.java", [
        # Without `os`, it decodes the events of a map as if the server ran on Windows.
        ("INFO SERVER", c.strings("os")),
        ("HIMPORT PREPARE fieldset name", c.succeeds_or("(?i)unknown (sub)?command")),
    ]),
    Probe("StackExchange.Redis", "StackExchange/StackExchange.Redis",
          "src/StackExchange.Redis/ServerEndPoint.cs src/StackExchange.Redis/ResultProcessor.cs", [
        (f"{HELLO} SETNAME app", c.integers("proto id"), c.strings("version mode role")),
        *SET_INFO,
        ("CLIENT ID", c.matches(r"^\d+$")),
        ("CONFIG GET timeout", c.numbers("timeout")),
        ("CONFIG GET replica-read-only", IGNORED),
        ("CONFIG GET databases", c.numbers("databases")),
        ("SENTINEL MASTERS", FAILS),
        ("INFO replication", c.equals("role", "master")),
        ("INFO server", c.strings("redis_version run_id")),
        ("CLUSTER NODES", FAILS),
        ("GET __Booksleeve_TieBreak", SUCCEEDS),
        ("ECHO tracer", c.matches("^tracer$")),
        ("SUBSCRIBE __Booksleeve_MasterChanged", ARRAY),
    ]),
    Probe("go-redis", "redis/go-redis", "redis.go", [
        (f"{HELLO} SETNAME app", SUCCEEDS), SELECT, SET_NAME, MAINTENANCE, *SET_INFO,
    ]),
    Probe("rueidis", "redis/rueidis", "pipe.go cluster.go rueidis.go", [
        (HELLO, c.integers("proto"), c.equals("proto", "3")),
        ("CLIENT TRACKING ON OPTIN", OK), SELECT, *SET_INFO,
        # Only this error selects the standalone client. From version 8, it sends CLUSTER SHARDS.
        ("CLUSTER SLOTS", c.error("(?i)cluster")),
    ]),
    Probe("ioredis", "redis/ioredis", "lib/redis/event_handler.ts lib/Redis.ts", [
        (HELLO, SUCCEEDS), SELECT, *SET_INFO,
        ("INFO", c.equals("loading", "0")),
    ]),
    Probe("node-redis", "redis/node-redis", "packages/client/lib/client/index.ts", [
        (f"{HELLO} SETNAME app", SUCCEEDS), SELECT, *SET_INFO, TRACKING, MAINTENANCE,
    ]),
    Probe("redis-client (Ruby)", "redis-rb/redis-client", "lib/redis_client.rb", [
        (HELLO, SUCCEEDS), *SET_INFO, SET_NAME,
        ("ROLE", c.matches(r"^\[master,")),
    ]),
    Probe("Predis", "predis/predis", "src/Connection/Factory.php", [
        (f"HELLO 2 {LOGIN} SETNAME predis", SUCCEEDS), *SET_INFO, SELECT,
    ]),
    Probe("phpredis", "phpredis/phpredis", "library.c", [
        ("ECHO challenge", c.matches("^challenge$")),
    ]),
    Probe("GLIDE", "valkey-io/valkey-glide",
          "glide-core/redis-rs/redis/src/aio/mod.rs glide-core/src/client/standalone_client.rs", [
        (HELLO, SUCCEEDS), SELECT, SET_NAME, ("CLIENT TRACKING ON BCAST", OK), *SET_INFO,
        ("INFO REPLICATION", c.equals("role", "master")),
    ]),
    Probe("BullMQ", "taskforcesh/bullmq", "src/classes/redis-connection.ts", [
        # It starts with 5.0.0, and 7.0.8 enables the last of its capabilities.
        ("INFO", c.at_least("7.0.8"), c.equals("maxmemory_policy", "noeviction")),
    ]),
    Probe("RQ", "rq/rq", "rq/utils.py rq/queue.py rq/worker/base.py", [
        ("INFO server", c.at_least("6.0.6")),
        ("CLIENT SETNAME worker", OK),
        ("CLIENT LIST", c.matches(r"(?m)^(?=.*\baddr=\S).*\bname=worker\b")),
    ]),
    Probe("Spring Data Redis", "spring-projects/spring-data-redis",
          "src/main/java/org/springframework/data/redis/listener/"
          "KeyspaceEventMessageListener.java", [
        ("CONFIG GET notify-keyspace-events", SUCCEEDS),
        ("CONFIG SET notify-keyspace-events EA", OK),
    ]),
    Probe("Spring Session", "spring-projects/spring-session",
          "spring-session-data-redis/src/main/java/org/springframework/session/data/redis/config/"
          "ConfigureNotifyKeyspaceEventsAction.java", [
        ("CONFIG GET notify-keyspace-events", SUCCEEDS),
        ("CONFIG SET notify-keyspace-events Egx", OK),
    ]),
]

APPLICATIONS = [
    Probe("Dapr", "dapr/components-contrib",
          "common/component/redis/redis.go common/component/redis/v9client.go", [
        ("INFO server", c.strings("redis_version")),
        ("INFO replication", c.numbers("connected_slaves")),
        # After any other reply, it stores JSON values with the commands of the JSON module.
        ("JSON.GET", c.error("^ERR unknown command")),
        # It ignores an error, but its configuration store then misses every change.
        ("CONFIG SET notify-keyspace-events Kg$xe", OK),
    ]),
    Probe("Tube Archivist", "tubearchivist/tubearchivist",
          "backend/config/management/commands/ta_connection.py", [
        ("PING", PONG),
        ("CONFIG GET timeout", c.numbers("timeout")),
        ("CONFIG SET timeout 3600", OK),
    ]),
    Probe("Dispatcharr", "Dispatcharr/Dispatcharr", "core/utils.py", [
        ("PING", PONG), ("CONFIG SET save ''", OK), ("CONFIG SET appendonly no", OK),
    ]),
    Probe("RAGFlow", "infiniflow/ragflow", "rag/utils/redis_conn.py", [
        ("PING", PONG), ("SET xx yy EX 3", OK), ("GET xx", c.matches("^yy$")),
        ("INFO", c.strings("redis_version used_memory_human total_system_memory_human"),
         c.numbers("mem_fragmentation_ratio connected_clients blocked_clients "
                   "instantaneous_ops_per_sec total_commands_processed")),
    ]),
    Probe("Sentry", "getsentry/sentry", "src/sentry/processing/backpressure/memory.py", [
        ("INFO", c.numbers("used_memory"), c.any_positive("maxmemory total_system_memory")),
    ]),
    Probe("Chatwoot", "chatwoot/chatwoot",
          "app/controllers/super_admin/instance_statuses_controller.rb", [
        ("PING", PONG),
        ("INFO", c.numbers("connected_clients maxclients maxmemory"),
         c.strings("redis_version used_memory_human used_memory_peak_human "
                   "total_system_memory_human maxmemory_policy")),
    ]),
    Probe("NodeBB", "NodeBB/NodeBB",
          "src/database/redis.js src/views/admin/advanced/database.tpl", [
        ("INFO", c.at_least("2.8.9"),
         c.numbers("uptime_in_seconds uptime_in_days connected_clients connected_slaves "
                   "blocked_clients used_memory mem_fragmentation_ratio keyspace_hits "
                   "keyspace_misses total_connections_received total_commands_processed "
                   "instantaneous_ops_per_sec instantaneous_input_kbps instantaneous_output_kbps "
                   "total_net_input_bytes total_net_output_bytes")),
    ]),
    Probe("Mastodon", "mastodon/mastodon",
          "app/lib/admin/metrics/dimension/software_versions_dimension.rb "
          "app/lib/admin/metrics/dimension/space_usage_dimension.rb", [
        ("INFO", c.strings("redis_version"), c.numbers("used_memory")),
    ]),
    Probe("GitLab", "gitlabhq/gitlabhq", "lib/system_check/app/redis_version_check.rb", [
        ("INFO", c.at_least("6.2.14")),
    ]),
    Probe("Discourse", "discourse/discourse", "config/initializers/001-redis.rb", [
        ("INFO", c.at_least("6.2.0")),
    ]),
    Probe("Paperless-ngx", "paperless-ngx/paperless-ngx", "docker/wait-for-redis.py", [
        ("PING", SUCCEEDS),
    ]),
    Probe("Sidekiq and its web UI", "sidekiq/sidekiq",
          "lib/sidekiq/cli.rb lib/sidekiq/web/application.rb", [
        ("INFO", c.at_least("7.0.0"), c.equals("maxmemory_policy", "noeviction"),
         c.numbers("uptime_in_days connected_clients"),
         c.strings("used_memory_human used_memory_peak_human")),
    ]),
    Probe("WordPress Redis Object Cache", "rhubarbgroup/redis-cache", "includes/object-cache.php", [
        ("PING", SUCCEEDS), ("INFO", c.at_least("5.0.0")),
    ]),
    Probe("redis_exporter", "oliver006/redis_exporter",
          "exporter/exporter.go exporter/latency.go exporter/slowlog.go", [
        ("CLIENT SETNAME redis_exporter", OK), ("INFO ALL", SUCCEEDS), ("CONFIG GET *", ARRAY),
        ("LATENCY LATEST", ARRAY), ("LATENCY HISTOGRAM", ARRAY),
        ("SLOWLOG LEN", c.matches(r"^\d+$")), ("SLOWLOG GET 1", ARRAY),
    ]),
    # For these two, the version alone enables the TTLs of hash fields.
    Probe("Redis Insight", "RedisInsight/RedisInsight",
          "redisinsight/api/src/modules/redis/client/redis.client.ts "
          "redisinsight/api/src/modules/browser/hash/hash.service.ts", [
        ("INFO server", RefusesValkey(c.at_least("7.3"))),
        ("HSET insight field value", SUCCEEDS),
        ("HEXPIRE insight 600 fields 1 field", SUCCEEDS),
        ("HTTL insight fields 1 field", c.matches(r"^\[\d+\]$")),
        ("HPERSIST insight fields 1 field", SUCCEEDS),
    ]),
    Probe("Another Redis Desktop Manager", "qishibo/AnotherRedisDesktopManager",
          "src/components/contents/KeyContentHash.vue", [
        ("INFO", RefusesValkey(c.at_least("7.4"))),
        ("HSET manager field value", SUCCEEDS),
        ("HTTL manager FIELDS 1 field", c.matches(r"^\[-1\]$")),
        ("HEXPIRE manager 600 FIELDS 1 field", SUCCEEDS),
    ]),
]
