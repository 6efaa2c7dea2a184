-- Builds the globals that scripts see. This runs once for each interpreter.
--
-- The interpreter's own globals are not reachable from a script. Every table that outlives a
-- script is an empty read-only proxy, so a script can leave nothing behind for the next one.
--
-- The original functions are held in locals of the same name, because Lua's error messages name a
-- function after the variable through which it was called.

local host, redis, define_libraries = ...

local collectgarbage, error, next, pairs, pcall = collectgarbage, error, next, pairs, pcall
local rawget, rawset, setmetatable, type, xpcall = rawget, rawset, setmetatable, type, xpcall
local create, resume = coroutine.create, coroutine.resume
local concat, sort, sub = table.concat, table.sort, string.sub
local is_stopped, position, visible = host.is_stopped, host.position, host.visible
local scan, sort_plain = host.scan, host.sort_plain

-- Not listed: everything that loads code, reaches other environments or creates finalizers.
local globals = { unpack = host.unpack }
for _, name in ipairs({
    "_VERSION", "assert", "error", "gcinfo", "getmetatable", "ipairs", "next", "rawequal",
    "select", "tonumber", "tostring", "type",
}) do
    globals[name] = _G[name]
end

---- Read-only tables

local READ_ONLY = "Attempt to modify a readonly table"

-- The real table behind each proxy.
local contents = host.contents

local function refuse_write()
    error(READ_ONLY, 2)
end

local function read_only(real, metatable)
    local proxy = setmetatable({}, {
        __index = real,
        __newindex = refuse_write,
        __metatable = metatable or false,
    })
    contents[proxy] = real
    return proxy
end

function globals.rawset(...)
    if contents[...] then error(READ_ONLY, 0) end
    return rawset(...)
end

function globals.setmetatable(...)
    if contents[...] then error(READ_ONLY, 0) end
    return setmetatable(...)
end

function globals.rawget(...)
    local proxy, key = ...
    if contents[proxy] then return rawget(contents[proxy], key) end
    return rawget(...)
end

function globals.pairs(...)
    local real = contents[...]
    if real then return function(_, key) return next(real, key) end, (...), nil end
    return pairs(...)
end

---- Caught errors

-- Lua allocates these messages outside a protected call, where a failure would end the process.
-- The reference keeps them interned.
host.interned = {
    "error in error handling", "C stack overflow", "cannot resume non-suspended coroutine",
}

local function caught(ok, ...)
    if ok then return true, ... end
    return false, visible((...))
end

-- As in Redis, pcall returns an error reply as its text.
local function caught_as_text(ok, ...)
    if ok then return true, ... end
    local failure = visible((...))
    local text = type(failure) == "table" and failure.err
    if type(text) == "string" or type(text) == "number" then return false, text end
    return false, failure
end

function globals.pcall(...)
    return caught_as_text(pcall(...))
end

function globals.xpcall(body, ...)
    if select("#", ...) == 0 then return xpcall(body) end
    local handler = ...
    return caught(xpcall(body, function(failure)
        -- Lua disables the hook while it handles an error that the hook raised.
        if is_stopped() then return end
        return handler(visible(failure))
    end))
end

function coroutine.resume(...)
    return caught(resume(...))
end

local function rethrown(ok, ...)
    if ok then return ... end
    local failure = visible((...))
    if type(failure) == "string" or type(failure) == "number" then
        failure = position() .. failure
    end
    error(failure, 0)
end

function coroutine.wrap(...)
    local wrap = create
    local thread = wrap(...)
    return function(...) return rethrown(resume(thread, ...)) end
end

---- Library functions that call back into the script

string.dump = nil

function string.gmatch(...)
    local gmatch = host.gmatch_arguments
    local subject, pattern = gmatch(...)
    local offset = 0
    local function advance(from, to, ...)
        if not from then return end
        offset = to > from and to or to + 1
        return ...
    end
    return function() return advance(scan(subject, pattern, offset, false)) end
end
string.gfind = string.gmatch

function string.gsub(...)
    local _, _, replacement = ...
    local kind = type(replacement)
    if kind ~= "function" and kind ~= "table" then return host.gsub(...) end
    local gsub = host.gsub_arguments
    local subject, pattern, count_max = gsub(...)
    local parts, size, count, copied, offset = {}, 0, 0, 0, 0
    local function replace(from, to, ...)
        if not from then return false end
        local value
        if kind == "table" then value = replacement[...] else value = replacement(...) end
        if value then
            local found = type(value)
            if found ~= "string" and found ~= "number" then
                error("invalid replacement value (a " .. found .. ")")
            end
            parts[size + 1], parts[size + 2] = sub(subject, copied + 1, from), value
            size, copied = size + 2, to
        end
        count, offset = count + 1, to > from and to or to + 1
        return true
    end
    if sub(pattern, 1, 1) == "^" and count_max > 1 then count_max = 1 end
    while count < count_max and replace(scan(subject, pattern, offset, true)) do end
    parts[size + 1] = sub(subject, copied + 1)
    return concat(parts), count
end

local function ascending(one, other)
    return one < other
end

-- Lua's sort can only be interrupted in a comparison function.
function table.sort(...)
    local list, less = ...
    if less ~= nil or type(list) ~= "table" then return sort(...) end
    if not sort_plain(list) then sort(list, ascending) end
end

-- The collector's settings would outlive the script.
function globals.collectgarbage(option)
    if option == "stop" or option == "restart" or option == "setpause" or option == "setstepmul" then
        return 0
    end
    return collectgarbage(option)
end

---- The environment

for _, name in ipairs({ "bit", "cjson", "cmsgpack", "struct" }) do
    globals[name] = read_only(host[name])
end
globals.coroutine = read_only(coroutine)
globals.math = read_only(math)
globals.os = read_only({ clock = host.clock })
globals.redis = read_only(redis)
globals.server = globals.redis
globals.string = read_only(string)
globals.table = read_only(table)
globals._G = read_only(globals, read_only({}))
getmetatable("").__metatable = read_only({ __index = globals.string })

setmetatable(globals, {
    __index = function(_, name)
        if type(name) ~= "string" and type(name) ~= "number" then
            error("Second argument to luaProtectedTableError must be a string or number", 2)
        end
        error("Script attempted to access nonexistent global variable '" .. name .. "'", 2)
    end,
})

local prelude = { globals = globals._G }

-- Returns true and the script's result, or false and the error reply.
function prelude.run(script, keys, arguments)
    globals.KEYS, globals.ARGV = keys, arguments
    local ok, result = xpcall(script, host.report)
    globals.KEYS, globals.ARGV = nil, nil
    return ok, result
end

define_libraries(prelude, globals, read_only, redis)

return prelude
