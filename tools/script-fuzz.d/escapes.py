"""Scripts that try to outrun a limit or crash the interpreter. Each must end in an error."""

import struct

LOOP = "while true do end"

# A table of 30 entries whose length is 2^29.
SPARSE = "local t = {" + ", ".join(f"[{2**power}] = 1" for power in range(30)) + "} "


def long_strings(text: str, length: int) -> str:
    return f"local a, b, x = ('{text}'):rep({length}), ('{text}'):rep({length + 1}) "


def colliding_numbers(count: int) -> list[str]:
    """Lua hashes a number by adding its two 32-bit halves."""
    halves = [(0x7000_0000 - index, 0x4330_0000 + index) for index in range(count)]
    return [str(int(struct.unpack("<d", struct.pack("<II", *pair))[0])) for pair in halves]


def colliding_strings(count: int) -> list[str]:
    """Lua hashes every second byte of a string of 32 to 63 bytes."""
    return ["'" + "x".join(f"{index:016}") + "x'" for index in range(count)]


ESCAPES: dict[str, str] = {
    "loop": LOOP,
    "pcall": f"while true do pcall(function() {LOOP} end) end",
    "recursive pcall": "local function f() while true do pcall(f) end end f()",
    "xpcall handler": f"xpcall(function() {LOOP} end, function() {LOOP} end)",
    "recursive handler": "local function f() xpcall(f, f) xpcall(f, f) end f()",
    "failing handler": "local function f() error(f) end while true do xpcall(f, f) end",
    "coroutine": f"coroutine.wrap(function() {LOOP} end)()",
    "resume": f"while true do coroutine.resume(coroutine.create(function() {LOOP} end)) end",
    "nested coroutines": "local function f() coroutine.wrap(f)() end f()",
    "many coroutines": "local t = {} for i = 1, 1e9 do t[i] = coroutine.create(function() end) end",
    "tail calls": "local function f() return f() end return f()",
    "recursion": "local function f() return 1 + f() end return f()",
    "growing arguments": "local function f(...) return f(1, ...) end return f()",
    "too many arguments": "local function f(n, ...) if n == 0 then return redis.call(...) end "
    "return f(n - 1, 'a', 'b', 'c', 'd', 'e', 'f', 'g', 'h', 'i', ...) end return f(1000)",
    "finalizer": f"getmetatable(newproxy(true)).__gc = function() {LOOP} end",
    "metamethod": f"return setmetatable({{}}, {{__index = function() {LOOP} end}}).x",
    "error object": f"error(setmetatable({{}}, {{__tostring = function() {LOOP} end}}))",
    "collections": "local t = {} for i = 1, 5e4 do t[i] = {} end while true do collectgarbage() end",
    "backtracking": "return string.find(('a'):rep(60), ('.-'):rep(20) .. 'b')",
    "caught backtracking": "while true do pcall(string.match, ('a'):rep(60), ('a*'):rep(20) .. 'b') end",
    "long pattern": "return string.find(('a'):rep(300000), ('a?'):rep(300000))",
    "long class": "return ('a'):rep(1e6):find('^[' .. ('b'):rep(1e6) .. 'a]*$')",
    "balance": "return ('('):rep(1e6):find('%b()')",
    "backreference": "return ('a'):rep(3e6):find('(a*)%1b')",
    "frontier": "return ('a'):rep(1e6):find('%f[' .. ('b'):rep(1e6) .. ']')",
    "gmatch": "for _ in ('a'):rep(1e6):gmatch('a*b') do end",
    "gsub growth": "return ('a'):rep(1e6):gsub('.', ('%0'):rep(1e6))",
    "gsub of empty captures": "return ('a'):rep(1e6):gsub('(b*)', ('%1'):rep(1e6))",
    "recursive gsub": "local function f() ('a'):gsub('a', f) end f()",
    "plain find": "local a, b = ('a'):rep(2e7), ('a'):rep(1e7) .. 'b' while true do a:find(b, 1, true) end",
    "empty rep": "while true do string.rep('', 2^31 - 1) end",
    "huge rep": "return string.rep('abc', 2^31 - 1)",
    "caught allocation": "pcall(string.rep, 'a', 2^30) return 1",
    "caught concatenation": "pcall(function() local s = 'a' while true do s = s .. s end end) return 1",
    "table growth": "local t = {} for i = 1, 1e9 do t[i] = ('a'):rep(1e4) .. i end",
    "upper": "local s = ('a'):rep(1.5e7) while true do s:upper() end",
    "quoting": "local s = ('\\0'):rep(4e6) while true do ('%q'):format(s) end",
    "sha1": "local s = ('a'):rep(6e7) while true do redis.sha1hex(s) end",
    "unpack overflow": "return {unpack({1, 2, 3}, 0, 2147483647)}",
    "unpack underflow": "return {unpack({1, 2, 3}, -2147483648, 2147483647)}",
    "negative insert": "table.insert({}, -2^31, 1)",
    "sparse insert": SPARSE + "table.insert(t, 1, 1)",
    "sparse remove": SPARSE + "table.remove(t, 1)",
    "sparse sort": SPARSE + "table.sort(t, rawequal)",
    "sparse foreachi": SPARSE + "table.foreachi(t, redis.debug)",
    "sort of long strings": "local a = ('\\0'):rep(1e7) local b, t = a .. 'b', {} "
    "for i = 1, 1e4 do t[i] = i % 2 == 0 and a or b end table.sort(t)",
    "sorting": "local t = {} for i = 1, 2e5 do t[i] = -i end while true do table.sort(t) end",
    "concat of numbers": "local t = {} for i = 1, 2e5 do t[i] = 1e308 end while true do table.concat(t) end",
    "concat growth": "local s, t = ('a'):rep(1e6), {} for i = 1, 1e4 do t[i] = s end return table.concat(t, s)",
    "colliding keys": "local t = {} for i = 0, 1e6 do t[2^52 + i * (2^32 - 1)] = 1 end",
    "colliding strings": "local t = {} for i = 0, 1e9 do t[i] = ('%016d'):format(i):gsub('.', '%0x') end",
    "shared reply": "local t = {1} for i = 1, 40 do t = {t, t} end return t",
    "shared strings": "local s, t = ('a'):rep(1e6), {} for i = 1, 1100 do t[i] = s end return t",
    "cyclic reply": "local t = {} t[1] = t return t",
    "cyclic map": "local t = {} t.map = t return t",
    "long error": "error(('\\255'):rep(2e7))",
    "many calls": "while true do redis.call('incr', KEYS[1]) end",
    "caught calls": "while true do redis.pcall('nothing') end",
    "undeclared keys": "for i = 1, 1e9 do redis.call('get', 'undeclared' .. i) end",
    "caught undeclared keys": "for i = 1, 1e9 do pcall(redis.call, 'get', 'undeclared' .. i) end",
    "undeclared batches": "for i = 1, 1e9 do local t = {} for j = 1, 200 do t[j] = i .. ':' .. j end "
    "redis.call('mget', unpack(t)) end",
    "large writes": "for i = 1, 1e9 do redis.call('setrange', 'large' .. i, 1e6, 'a') end",
    "large reads": "redis.call('setrange', KEYS[1], 1e6, 'a') local t = {} for i = 1, 7000 do "
    "t[i] = KEYS[1] end while true do redis.call('mget', unpack(t)) end",
    "bytecode": "\x1bLuaQ\x00\x01\x04\x08\x04\x08\x00",
    "loadstring": "return loadstring('\\27Lua')",
    "environment": "getfenv(pcall).x = 1",
    "string metatable": "getmetatable('').__index.len = nil",
    "rawset": "rawset(string, 'len', 1)",
    "nested parentheses": "return " + "(" * 100_000,
    "nested tables": "return " + "{" * 100_000,
    "nested functions": "return function() " * 50_000,
    "chain of conditions": "local a return " + "a and " * 170_000 + "a()",
    "short chain of conditions": "local a return (" + "a and " * 19_000 + "a)()",
    "oversized script": " " * (1 << 21),
}

for name, text, length in [("small", "\\0", 4_000_000), ("large", "\\0", 33_000_000)]:
    ESCAPES[f"{name} comparisons"] = long_strings(text, length) + "if a < b then end " * 9000 + LOOP
ESCAPES["concatenations"] = long_strings("a", 10_000_000) + "x = a .. b " * 9000 + LOOP
ESCAPES["conversions"] = long_strings("0", 33_000_000) + "x = a + b " * 9000 + LOOP

for call in ["math.max(", "string.char(", "('%d'):rep(7000):format(", "redis.call('mget', "]:
    ESCAPES[f"long arguments of {call}...)"] = (
        "local s, t = ('0'):rep(2e7), {} for i = 1, 7000 do t[i] = s end "
        f"while true do {call}unpack(t)) end"
    )

ESCAPES["colliding number constants"] = f"return ({{{','.join(colliding_numbers(60_000))}}})()"
ESCAPES["colliding string constants"] = f"return ({{{','.join(colliding_strings(29_000))}}})()"
