"""Seeded batches of commands: single, pipelined, in MULTI, under WATCH and in scripts.

The generator avoids only the differences that docs/from-redis.md lists. Comments name them.
"""

import hashlib
import random
import re
from dataclasses import dataclass
from functools import cache

import collection_commands as collections
from resp import Command

MAX, MIN = b"9223372036854775807", b"-9223372036854775808"
INTEGERS = [b"0", b"1", b"-1", b"2", b"7", b"-30", b"100", MAX, MIN, b"9223372036854775806"]
ODD = [b"", b"007", b"+1", b"-0", b" 1", b"1 ", b"1.5", b"abc", b"9223372036854775808", b"\x00\r\n"]
# Sums of these are exact in every floating-point format (INCRBYFLOAT).
FLOATS = [b"0.5", b"-2.25", b"3", b"1e2", b"5.0E-1", b".5", b"5.", b"inf", b"-inf", b"nan", b"1e"]
OPTIONS = b"NX XX GT LT GET KEEPTTL PERSIST EX PX EXAT PXAT REPLACE BIT BYTE IFEQ DB".split()

# k key, h key of a HyperLogLog, v value, i integer, n small integer, b bit, f float, t time,
# a|b a choice, ?x optional. PFCOUNT has two keys, because with one it updates the cached count.
SYNTAX = """
SET k v; SET k v; SET k i; SET k v ?NX|XX ?GET ?KEEPTTL; SET k v ?NX|XX EX|PX|EXAT|PXAT t ?GET;
SET k v IFEQ v ?GET; GET k; GET k; GETSET k v; GETDEL k; GETEX k ?PERSIST; GETEX k EX|PX|EXAT|PXAT t;
SETNX k v; SETEX k t v; PSETEX k t v; MGET k ?k ?k; MSET k v; MSET k v k v k v; MSETNX k v k v;
APPEND k v; APPEND k n; STRLEN k; GETRANGE k n n; GETRANGE k i i; SUBSTR k n n; SETRANGE k n v;
INCR k; INCR k; DECR k; INCRBY k i; INCRBY k n; DECRBY k i; INCRBYFLOAT k f; GETBIT k n;
SETBIT k n b; BITCOUNT k; BITCOUNT k n ?n ?BIT|BYTE; BITPOS k b ?n ?n ?BIT|BYTE; DEL k ?k ?k;
UNLINK k ?k; DELIFEQ k v; EXISTS k ?k ?k; TOUCH k ?k; TYPE k; RENAME k k; RENAMENX k k;
COPY k k ?REPLACE; COPY k k DB b; EXPIRE k t ?NX|XX ?GT|LT; PEXPIRE k t ?NX|XX|GT|LT;
EXPIREAT k t ?NX|XX|GT|LT; PEXPIREAT k t; TTL k; PTTL k; EXPIRETIME k; PEXPIRETIME k; PERSIST k;
PING ?v; ECHO v; SELECT b; NOSUCHCOMMAND ?v; MOVE k b; BITOP AND|OR|XOR|NOT k k ?k; LCS k k ?LEN|IDX;
BITFIELD k ?OVERFLOW+WRAP|SAT|FAIL SET|INCRBY u8|i5|i64 n n ?GET+u4+n; BITFIELD_RO k GET i8|u3 n;
SETRANGE k 1023|2500 v; SETBIT k 20000 b; GETBIT k 20000; PFADD h ?v ?i+n+m; PFADD h m m;
PFCOUNT h h; PFMERGE h ?h ?h; PFCOUNT h k; GET h
"""


@cache
def templates(syntax: str) -> list[list[bytes]]:
    return [line.encode().split() for line in syntax.split(";")]


TEMPLATES = templates(SYNTAX)
BLOCKING_TEMPLATES = templates(collections.BLOCKING)
MULTI_KEY = (b"MGET", b"MSET", b"DEL", b"UNLINK", b"EXISTS", b"TOUCH")
CONNECTION = """
UNWATCH; CLIENT SETNAME hello|caf\xe9; CLIENT GETNAME; AUTH v; AUTH default v; AUTH other v; DISCARD; EXEC;
SCRIPT EXISTS v; EVALSHA v b; EVAL v; EVAL return n; ROLE; MEMORY USAGE k ?SAMPLES+n; CLUSTER INFO;
READONLY|READWRITE; LATENCY LATEST|RESET; SLOWLOG RESET; SLOWLOG GET 0|-2; CONFIG GET databases;
ACL WHOAMI|USERS
"""
CONNECTION_TEMPLATES = templates(CONNECTION)
PATTERNS = [b"*", b"{x}*", b"{?}*a", b"*[ab]", b"*[^a]", b"\\{y*", b"*[a-b]", b"", b"[", b"*\\"]
# These commands see the keys of other batches.
KEYSPACE = (b"DBSIZE", b"KEYS", b"SCAN")
# The sidecar does not group the commands of a step that runs alone, so such steps test other code.
ALONE_SHARE = 0.05

CALL = b"redis.call(unpack(ARGV))"
PCALL = b"redis.pcall(unpack(ARGV))"
SCRIPTS = [
    b"return " + CALL,
    b"return " + PCALL,
    b"redis.setresp(3) return " + PCALL,
    b"return {%s, %s}" % (PCALL, PCALL),
    b"redis.call('APPEND', KEYS[1], '+') return " + CALL,
    b"return type(%s)" % PCALL,
    PCALL + b" return {1, 2.7, 'x', true, false, {ok = 'FINE'}, {err = 'MY error'}, nil, 5}",
    PCALL + b" return redis.error_reply('no kind')",
    PCALL + b" return redis.status_reply('DONE')",
    b"#!lua\nreturn " + PCALL,
    b"#!lua flags=no-writes\nreturn " + PCALL,
    b"return redis.call('SET', KEYS[1], #ARGV / 2)",
]
FUNCTION = b"redis.register_function{function_name = '%s_%d', callback = function(KEYS, ARGV) %s end, flags = {%s}}\n"

WORDS = {
    b"m": collections.MEMBERS,
    b"s": collections.SCORES,
    b"r": collections.SCORE_BOUNDS,
    b"l": collections.LEXICAL_BOUNDS,
    b"c": collections.COUNTS,
    b"e": collections.STREAM_BOUNDS,
    b"p": collections.READ_STARTS,
    b"g": collections.GROUPS,
    b"w": collections.TIMEOUTS,
}


@dataclass
class Step:
    """Commands that one of two clients sends before it reads their replies."""

    client: int
    commands: list[Command]
    # The published messages that precede the replies.
    messages: int = 0
    # No other batch may run a step at the same time.
    is_alone: bool = False


class Generator:
    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        # Each batch has its own keys and channels. The keys of a tag share a key set.
        names = [b"%d:%s" % (seed, name) for name in (b"a", b"b", b"c \xff")]
        tags = [[b"{%s}%s" % (tag, name) for name in names] for tag in (b"x", b"y", b"z")]
        self.all_keys = [key for keys in tags for key in keys]
        # No other command damages these. What a damaged HyperLogLog does is undefined.
        self.sketch_keys = [b"{%s}%d:h" % (tag, seed) for tag in (b"x", b"y")]
        self.channel_prefix = b"channel %d:" % seed
        # A batch mainly uses three keys, of one tag or of any.
        self.keys = self.random.choice(tags) if self.chance(0.3) else self.random.sample(self.all_keys, 3)
        # Different TTLs are at least 1,000 s apart, so no reply depends on timing.
        self.ttls = self.random.sample(range(1_000, 1_000_000, 1_000), 100)
        # The name of the batch's library, if it has one.
        self.library = b"library%d" % seed if self.chance(0.1) else None
        # Most batches use mainly one type of collection.
        self.family = self.random.choice(collections.FAMILIES) if self.chance(0.7) else None

    def chance(self, probability: float) -> bool:
        return self.random.random() < probability

    def word(self, kind: bytes, keys: list[bytes]) -> bytes:
        choice = self.random.choice
        match kind:
            case b"k":
                return choice(keys)
            case b"h":
                return choice(self.sketch_keys)
            case b"o" | b"a":
                return b"%.6f" % self.random.uniform(*collections.DEGREES[kind])
            case b"v":
                return choice(choice([INTEGERS, ODD, [b"hello", b"x" * 50, b"xy" * 600], FLOATS[:4]]))
            case b"i":
                return choice(INTEGERS)
            case b"n":
                return b"%d" % self.random.randint(-6, 20)
            case b"b":
                return choice([b"0", b"1"])
            case b"f":
                return choice(FLOATS)
            case b"t":
                return b"1" if self.chance(0.85) else choice([b"0", b"-1", MAX, MIN])
            case b"d":
                return b"%d-%s" % (self.random.randint(0, 24), choice([b"0", b"0", b"1"]))
            case _ if kind in WORDS:
                return choice(WORDS[kind])
            case _:
                word = choice(kind.split(b"|"))
                return word.lower() if self.chance(0.2) else word

    def fill(self, template: list[bytes], keys: list[bytes]) -> list[bytes]:
        present = [it for it in template if not it.startswith(b"?") or self.chance(0.5)]
        return [self.word(kind, keys) for it in present for kind in it.removeprefix(b"?").split(b"+")]

    def mutate(self, words: list[bytes]) -> None:
        """Drops, replaces or inserts an argument. Keys stay valid and in their places."""
        first = 1 + max((place for place, it in enumerate(words) if it in self.all_keys), default=0)
        if words[0].upper() in (*MULTI_KEY, b"MSETNX") or self.chance(0.25):
            del words[max(1, len(words) - 1) :]
            return
        place = self.random.randint(first, len(words))
        odd = self.random.choice(self.random.choice([ODD, OPTIONS, INTEGERS]))
        words[place : place + self.random.randint(0, 1)] = [odd]

    def fix_times(self, words: list[bytes], now: int) -> None:
        """Replaces each valid future time by a distinct one that is far away."""
        name = words[0].upper()
        for place in range(2, len(words)):
            unit = words[place - 1].upper()
            if place == 2 and (b"EXPIRE" in name or name in (b"SETEX", b"PSETEX")):
                unit = (b"PX" if name.startswith((b"P", b"HP")) else b"EX") + b"AT" * name.endswith(b"AT")
            is_time = unit in (b"EX", b"PX", b"EXAT", b"PXAT")
            if not is_time or not re.fullmatch(rb"[1-9]\d*", words[place]):
                continue
            overflows = int(words[place]) > 1 << 62 and unit != b"PXAT"
            if not overflows and not (unit.endswith(b"AT") and self.chance(0.1) and words[place] == b"1"):
                seconds = self.ttls.pop() + (now if unit.endswith(b"AT") else 0)
                words[place] = b"%d" % (seconds * (1_000 if unit.startswith(b"P") else 1))

    def collection_command(self, syntax: str) -> list[bytes]:
        words = self.fill(self.random.choice(templates(syntax)), self.keys)
        if self.chance(0.1) and collections.NEVER_MUTATED.isdisjoint(it.upper() for it in words):
            self.mutate(words)
        return words

    def initial_commands(self, key: bytes) -> list[Command]:
        if self.family is None or self.chance(0.1):
            return [[b"SET", key, self.word(b"v", [])]]
        _, name, element = self.family
        elements = [self.fill(element.split(), []) for _ in range(self.random.choice([1, 4, 20, 40]))]
        if name != b"XADD":
            return [[name, key, *(word for it in elements for word in it)]]
        entries: list[Command] = [[name, key, b"%d" % (1 + n), *it] for n, it in enumerate(elements[:20])]
        read = [b"XREADGROUP", b"GROUP", b"g", b"g", b"COUNT", b"12", b"STREAMS", key, b">"]
        return [*entries, [b"XGROUP", b"CREATE", key, b"g", b"0"], read]

    def command(self, now: int) -> list[bytes]:
        if self.family is not None and self.chance(0.8):
            words = self.collection_command(self.family[0])
            if self.family[0] is collections.FIELD_TTLS:
                self.fix_times(words, now)
            return words
        template = self.random.choice(TEMPLATES)
        words = self.fill(template, self.all_keys if self.chance(0.2) else self.keys)
        if self.chance(0.2) and b"h" not in template:
            self.mutate(words)
        self.fix_times(words, now)
        return words

    def script(self, now: int) -> list[Command]:
        source = self.random.choice(SCRIPTS)
        command = self.command(now)
        # A read-only script of Valkey refuses PFCOUNT, because it can write.
        if command[0].upper() == b"PFCOUNT":
            command = [b"GET", command[1]]
        # The second call would compare a TTL with itself.
        if source.count(PCALL) > 1 and b"EXPIRE" in command[0].upper():
            source = SCRIPTS[0]
        # Only the reply shows whether the digits of a sum differ as documented.
        if command[0].upper().endswith(b"INCRBYFLOAT") and (source.startswith(PCALL) or b"type(" in source):
            source = SCRIPTS[1]
        arguments = [b"3", *self.keys, *command]
        suffix = b"_RO" if self.chance(0.2) else b""
        if self.library is not None and not source.startswith(b"#!"):
            function = b"%s_%d" % (self.library, SCRIPTS.index(source))
            return [[b"FCALL" + suffix, function, *arguments]]
        if self.chance(0.8):
            return [[b"EVAL" + suffix, source, *arguments]]
        digest = hashlib.sha1(source).hexdigest().encode()
        return [[b"SCRIPT", b"LOAD", source], [b"EVALSHA" + suffix, digest, *arguments]]

    def load_library(self, name: bytes) -> list[Command]:
        """Each script becomes a function. Only one is listed, because their order is undefined."""
        code = b"#!lua name=%s\n" % name
        for number, source in enumerate(SCRIPTS):
            if not source.startswith(b"#!"):
                flags = b"'no-writes'" if self.chance(0.3) else b""
                code += FUNCTION % (name, number, source, flags)
        listed = b"#!lua name=%s\n" % name + FUNCTION % (name, 0, SCRIPTS[0], b"'no-writes'")
        return [
            [b"FUNCTION", b"LOAD", listed],
            [b"FUNCTION", b"LIST", b"LIBRARYNAME", name, *self.fill([b"?WITHCODE"], [])],
            [b"FUNCTION", b"LOAD", code],
            [b"FUNCTION", b"LOAD", b"REPLACE", code],
        ]

    def commands(self, now: int, count: int, is_atomic: bool) -> list[Command]:
        commands: list[Command] = []
        for _ in range(count):
            draw = self.random.random()
            if draw < 0.12:
                commands += self.script(now)
            elif draw < 0.17:
                templates = CONNECTION_TEMPLATES
                commands.append(self.fill(self.random.choice(templates), self.keys))
            elif draw < 0.20 and not is_atomic:
                pattern = self.random.choice([*PATTERNS, self.keys[0]])
                options = self.random.choice([b"", b"TYPE string", b"TYPE set", b"TYPE no", b"COUNT"])
                scan = [b"SCAN", b"0", b"MATCH", pattern, b"COUNT", b"1000", *options.split()]
                commands.append(self.random.choice([[b"DBSIZE"], [b"KEYS", pattern], scan]))
            elif draw < 0.22 and is_atomic:
                commands.append(self.fill(self.random.choice(BLOCKING_TEMPLATES), self.keys))
            elif draw < 0.27:
                # Runs on one key are merged.
                key, name = self.random.choice(self.keys), self.random.choice([b"INCRBY", b"SET"])
                commands += [[name, key, self.random.choice(INTEGERS)] for _ in range(3)]
            else:
                commands.append(self.command(now))
        return commands

    def transaction(self, now: int) -> list[Command]:
        commands = self.commands(now, self.random.randint(0, 6), True)
        if self.chance(0.05):
            nested = self.random.choice([[b"MULTI"], [b"WATCH", self.keys[0]]])
            commands.insert(self.random.randint(0, len(commands)), nested)
        return [[b"MULTI"], *commands, [b"DISCARD" if self.chance(0.05) else b"EXEC"]]

    def interference(self) -> list[Command]:
        """Commands that clearly change a key or clearly do not (WATCH and no-op writes)."""
        key = self.random.choice(self.keys)
        return self.random.choice(
            [
                [[b"SET", key, b"1"]],
                [[b"SET", key, b"1"], [b"DEL", key]],
                [[b"MULTI"], [b"SET", key, b"1"], [b"DEL", key], [b"EXEC"]],
                [[b"DEL", key]],
                [[b"INCR", key]],
                [[b"SETNX", key, b"2"]],
                [[b"PERSIST", key]],
                [[b"EXPIRE", key, b"%d" % self.ttls.pop()]],
                [[b"RENAME", key, self.random.choice(self.keys)]],
                [[b"GET", key]],
            ]
        )

    def channel_steps(self) -> list[Step]:
        """Client 1 has one subscription, because messages are ordered only within a channel."""
        choice, prefix = self.random.choice, self.channel_prefix
        channel, other, kind = prefix + b"a", prefix + b"b", choice([b"", b"P", b"S"])
        name = prefix + choice([b"a*", b"[^b]"]) if kind == b"P" else channel
        publishes: list[Command] = []
        messages = 0
        for _ in range(self.random.randint(1, 6)):
            publish = [choice([b"PUBLISH", b"SPUBLISH"]), choice([channel, channel, other])]
            messages += publish == [b"SPUBLISH" if kind == b"S" else b"PUBLISH", channel]
            script = [b"EVAL", SCRIPTS[0], b"0"] if self.chance(0.2) else []
            publishes.append([*script, *publish, self.word(b"v", [])])
        if self.chance(0.4):
            is_discarded = self.chance(0.2)
            publishes = [[b"MULTI"], *publishes, [b"DISCARD" if is_discarded else b"EXEC"]]
            messages *= not is_discarded
        counts: list[Command] = [
            [b"PUBSUB", choice([b"NUMSUB", b"SHARDNUMSUB"]), channel, other],
            [b"PUBSUB", choice([b"CHANNELS", b"SHARDCHANNELS"]), prefix + b"*"],
        ]
        unsubscribe = [kind + b"UNSUBSCRIBE", *choice([[], [name], [other]])]
        return [
            Step(1, [[b"HELLO", choice([b"2", b"3"])], [kind + b"SUBSCRIBE", name]]),
            Step(0, [*publishes, *counts]),
            Step(1, [], messages),
            Step(1, [[b"PING"], [b"EXISTS", self.keys[0]], unsubscribe, [b"RESET"]]),
            Step(0, counts),
        ]

    def batch(self, now: int) -> list[Step]:
        """A batch starts without keys, and gives some of them values first."""
        steps = [Step(0, [[b"RESET"], [b"HELLO", self.random.choice([b"2", b"3"])]])]
        if self.chance(0.2):
            steps[0].commands.append([b"SELECT", b"1"])
        if self.chance(0.03):
            return steps + self.channel_steps()
        for key in self.all_keys:
            if self.chance(0.7 if key in self.keys else 0.1):
                steps[0].commands += self.initial_commands(key)
                if self.chance(0.3):
                    steps[0].commands.append([b"EXPIRE", key, b"%d" % self.ttls.pop()])
        if self.library is not None:
            steps[0].commands += self.load_library(self.library)
        match self.random.choice(["single", "pipeline", "multi", "watch"]):
            case "single":
                steps += [Step(0, [it]) for it in self.commands(now, 4, False)]
            case "pipeline":
                steps.append(Step(0, self.commands(now, self.random.randint(2, 12), False)))
            case "multi":
                steps.append(Step(0, self.transaction(now)))
            case _:
                steps.append(Step(0, [self.fill([b"WATCH", b"k", b"?k"], self.keys)]))
                steps.append(Step(self.random.randint(0, 1), self.interference()))
                steps.append(Step(0, self.transaction(now)))
        for step in steps[1:]:
            step.is_alone = self.chance(ALONE_SHARE) or any(it[0] in KEYSPACE for it in step.commands)
        if self.library is not None:
            delete: Command = [b"FUNCTION", b"DELETE", self.library]
            steps.append(Step(0, [[b"RESET"], delete, delete, [b"FCALL", self.library + b"_0", b"0"]]))
        return steps
