-- Runs libraries of functions. `prelude.lua` passes in its parts.
--
-- A library's top level runs before each call, so that a function leaves nothing behind. Meanwhile
-- the library sees only the globals for registration, and afterwards those of a script.

local prelude, globals, read_only, redis = ...
local error, next, select, type = error, next, select, type
local find, lower = string.find, string.lower

local FLAGS = { "no-writes", "allow-oom", "allow-stale", "no-cluster", "allow-cross-slot-keys" }
local ONLY_AT_TOP_LEVEL = "server.register_function can only be called on FUNCTION LOAD command"
local ARGUMENT_TYPES = { function_name = "string", description = "string", callback = "function" }

-- While a top level runs: its callbacks by their names in lowercase, and their descriptions.
local callbacks, descriptions

local function refuse(message)
    error({ err = "ERR " .. message })
end

local function flags_of(given)
    if type(given) ~= "table" then
        refuse("flags argument to server.register_function must be a table representing function flags")
    end
    local is_given, known = {}, {}
    for _, flag in ipairs(FLAGS) do known[flag] = true end
    for _, flag in ipairs(given) do
        if type(flag) ~= "string" or not known[lower(flag)] then refuse("unknown flag given") end
        is_given[lower(flag)] = true
    end
    return is_given
end

-- As in Redis, a number counts as a string.
local function as_string(value)
    if type(value) == "number" then return value .. "" end
    return value
end

local function named_arguments(given)
    if type(given) ~= "table" then
        refuse("calling server.register_function with a single argument is only applicable to Lua " ..
            "table (representing named arguments).")
    end
    local arguments = {}
    for name, value in next, given do
        name, value = as_string(name), as_string(value)
        if type(name) ~= "string" then
            refuse("named argument key given to server.register_function is not a string")
        end
        name = lower(name)
        arguments[name] = value
        local wanted = ARGUMENT_TYPES[name]
        if not wanted and name ~= "flags" then
            refuse("unknown argument given to server.register_function")
        elseif wanted and type(value) ~= wanted then
            refuse(name .. " argument given to server.register_function must be a " .. wanted)
        end
    end
    local flags = arguments.flags
    flags = flags ~= nil and flags_of(flags)
    return arguments.function_name or refuse("server.register_function must get a function name argument"),
        arguments.callback or refuse("server.register_function must get a callback argument"),
        arguments.description, flags
end

-- `FUNCTION LOAD` has checked the library, so a call only looks for its own callback.
local wanted, found

local function select_function(name, callback)
    if not wanted then refuse(ONLY_AT_TOP_LEVEL) end
    if not callback then
        if name.function_name and name.callback then
            name, callback = name.function_name, name.callback
        else
            name, callback = named_arguments(name)
        end
    end
    if name == wanted or as_string(name) == wanted then found = callback end
end

local function register_function(...)
    if not callbacks then refuse(ONLY_AT_TOP_LEVEL) end
    local count, name, callback, description, flags = select("#", ...), ...
    name = as_string(name)
    if count == 1 then
        name, callback, description, flags = named_arguments(name)
    elseif count ~= 2 then
        refuse("wrong number of arguments to server.register_function")
    elseif type(name) ~= "string" then
        refuse("first argument to server.register_function must be a string")
    elseif type(callback) ~= "function" then
        refuse("second argument to server.register_function must be a function")
    end
    if not find(name, "^[%w_]+$") then
        refuse("Library names can only contain letters, numbers, or underscores(_) and must be at " ..
            "least one character long")
    end
    if callbacks[lower(name)] then refuse("Function already exists in the library") end
    callbacks[lower(name)] = callback
    local described = { name, description or false }
    for _, flag in ipairs(FLAGS) do
        if flags and flags[flag] then described[#described + 1] = flag end
    end
    descriptions[#descriptions + 1] = described
end

local STRICT = getmetatable(globals)
local registration = {}
for _, name in ipairs({
    "log", "LOG_DEBUG", "LOG_VERBOSE", "LOG_NOTICE", "LOG_WARNING", "REDIS_VERSION", "REDIS_VERSION_NUM", "SERVER_NAME",
}) do
    registration[name] = redis[name]
end
local proxy = read_only(setmetatable(registration, STRICT))
local top_level_globals = setmetatable({ redis = proxy, server = proxy }, STRICT)

local metatable = {
    __index = globals,
    __newindex = function() error("Attempt to modify a readonly table", 2) end,
    __metatable = false,
}
prelude.library_globals = setmetatable({}, metatable)

-- As `prelude.run`. Without the name of a function, the result describes all functions.
function prelude.run_library(library, keys, arguments, name)
    if name then
        wanted, registration.register_function = name, select_function
    else
        callbacks, descriptions, registration.register_function = {}, {}, register_function
    end
    metatable.__index = top_level_globals
    local ok, result = prelude.run(library)
    local callback, described = found, descriptions
    wanted, found, callbacks, descriptions, metatable.__index = nil, nil, nil, nil, globals
    if not ok then return false, result end
    if not name then return true, described end
    if not callback then return false, { err = "ERR Function not found" } end
    return prelude.run(function() return callback(keys, arguments) end)
end
