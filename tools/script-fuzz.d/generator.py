"""Random Lua scripts that mix library calls, extreme values and control flow."""

from random import Random

NUMBERS = "0 1 -1 2 3 7 0.5 255 256 7999 8000 1e5 2^31-1 -2^31 2^31 2^53 1e308 1/0 -1/0 0/0".split()

PATTERN_ITEMS = "a b . %a %d %s %z %W [ab] [^a] [a-%] [ ] ( ) () %1 %2 %0 %bab %b %f[a] %f % ^ $ * + - ?".split()

FUNCTIONS = """
assert collectgarbage error gcinfo getmetatable ipairs next pairs pcall rawequal rawget rawset select
setmetatable tonumber tostring type unpack xpcall os.clock
coroutine.create coroutine.resume coroutine.running coroutine.status coroutine.wrap coroutine.yield
math.floor math.fmod math.ldexp math.max math.min math.random math.randomseed
string.byte string.char string.find string.format string.gmatch string.gsub string.len string.lower
string.match string.rep string.reverse string.sub string.upper
table.concat table.foreach table.foreachi table.getn table.insert table.maxn table.remove table.sort
redis.acl_check_cmd redis.call redis.error_reply redis.log redis.pcall redis.set_repl redis.setresp
redis.sha1hex redis.status_reply
""".split()

COMMANDS = """
append bitcount bitpos copy del echo eval exists expire get getrange incr incrbyfloat keys mget mset
multi rename script set setbit setrange time ttl
""".split()

FIELDS = """
err ok map set double big_number verbatim_string format string
__index __newindex __call __concat __lt __eq __len __tostring __gc __mode __metatable
""".split()

CONSTANTS = "nil true false KEYS ARGV _G string redis getmetatable('') '%s%d%q' '%99.99f' 'kv' '' '12'".split()

VARIABLES = ["a", "b", "c", "f"]

PROLOGUE = "local a, b, c, f = 'abab', {3, 1, 2}, 2, function(...) return ... end "


class Generator:
    def __init__(self, seed: str) -> None:
        self.random = Random(seed)

    def script(self) -> bytes:
        body = " ".join(f"pcall(function(...) {self.statement(3)} end)" for _ in range(self.upto(6)))
        text = f"{PROLOGUE}{self.ballast()}{self.nested(body)} {self.statement(2)} return {self.value(2)}"
        script = bytearray(text.encode())
        if self.random.random() < 0.1:
            for _ in range(1 + self.upto(3)):
                at = self.random.randrange(len(script))
                script[at : at + self.upto(3)] = self.random.randbytes(1 + self.upto(1))
        return bytes(script)

    def upto(self, highest: int) -> int:
        return self.random.randint(0, highest)

    def ballast(self) -> str:
        """Sometimes fills the heap almost to a limit, so that allocations fail in odd places."""
        if self.random.random() > 0.03:
            return ""
        mebibytes = self.random.choice([8, 64])
        spare = self.upto(1 << self.upto(20))
        return f"local ballast = ('x'):rep({mebibytes} * 2^20 - gcinfo() * 1024 - {spare}) "

    def nested(self, body: str) -> str:
        """Sometimes runs the body just below the limit of the C stack or of Lua's stack."""
        if self.random.random() > 0.1:
            return body
        step, depth = self.random.choice([("pcall(deep, n - 1)", 198), ("deep(n - 1)", 16382)])
        deep = f"local function deep(n) if n > 0 then {step} else {body} end end"
        return f"{deep} deep({depth - self.upto(6)})"

    def pattern(self) -> str:
        return "'" + "".join(self.random.choices(PATTERN_ITEMS, k=self.upto(6))) + "'"

    def values(self, depth: int) -> str:
        return ", ".join(self.value(depth) for _ in range(self.upto(4)))

    def call(self, depth: int) -> str:
        pick = self.random.choice
        match self.upto(7):
            case 0:
                key = pick(["KEYS[1]", "KEYS[2]", "'other'", f"'other' .. {pick(NUMBERS)}"])
                rest = "".join(f", {self.value(depth)}" for _ in range(self.upto(2)))
                return f"redis.{pick(['call', 'pcall'])}('{pick(COMMANDS)}', {key}{rest})"
            case 1:
                name = pick(["find", "match", "gsub", "gmatch"])
                return f"string.{name}({self.text()}, {self.pattern()}, {self.value(depth)})"
            case 2:
                name = pick(["table.insert", "table.remove", "table.sort", "table.concat", "unpack"])
                return f"{name}(b{''.join(', ' + pick(NUMBERS) for _ in range(self.upto(2)))})"
            case 3:
                wrapper = pick(["pcall({})", "coroutine.wrap({})(a)", "xpcall({}, f)", "table.sort(b, {})"])
                return wrapper.format(f"function(...) {self.statement(depth)} end")
            case 4:
                return f"f({self.values(depth)})"
            case _:
                return f"{pick(FUNCTIONS)}({self.values(depth)})"

    def text(self) -> str:
        count = self.random.choice([1, 2, 3, 40, 40, 9000, 10 ** self.upto(7)])
        return f"('{self.random.choice(['a', 'ab', '1', '(', '%0', ' ', chr(92) + '0'])}'):rep({count})"

    def value(self, depth: int) -> str:
        pick = self.random.choice
        match self.upto(11 if depth > 0 else 6):
            case 0:
                return pick(NUMBERS)
            case 1:
                return pick(CONSTANTS)
            case 2:
                return self.text()
            case 3:
                return pick([self.pattern(), pick(FUNCTIONS), "..."])
            case 4 | 5 | 6:
                return pick(VARIABLES)
            case 7:
                operator = pick(["..", "+", "%", "<", "==", "and", "or"])
                return f"({self.value(depth - 1)} {operator} {self.value(depth - 1)})"
            case 8:
                table = f"{{{pick(FIELDS)} = {self.value(depth - 1)}, {self.values(depth - 1)}}}"
                return pick([table, f"setmetatable({{}}, {table})"])
            case 9:
                return f"function(...) {self.statement(depth - 1)} return {self.value(depth - 1)} end"
            case _:
                return self.call(depth - 1)

    def statement(self, depth: int) -> str:
        pick = self.random.choice
        match self.upto(7 if depth > 0 else 2):
            case 0 | 1:
                return f"{pick(VARIABLES)} = {self.value(depth)};"
            case 2:
                index = pick(["#b + 1", pick(NUMBERS), f"'{pick(FIELDS)}'"])
                return f"b[{index}] = {self.value(depth)};"
            case 3:
                count = pick([3, 3, 3, 30, 30, 300, 10 ** self.upto(9)])
                return f"for i = 1, {count} do {self.statement(depth - 1)} end"
            case 4:
                return f"for k, v in {self.call(depth - 1)} do {self.statement(depth - 1)} end"
            case _:
                return f"{self.call(depth - 1)};"
