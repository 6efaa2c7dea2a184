-- Calls the library functions that the sandbox replaces with random arguments, and returns one
-- line for each call. ARGV[1] is the seed.

local state = tonumber(ARGV[1])
local function below(bound)
    state = state * 48271 % 2147483647
    return state % bound
end
local function pick(list) return list[below(math.max(#list, 1)) + 1] end
local function joined(list, count)
    local text = ""
    for _ = 1, below(count + 1) do text = text .. pick(list) end
    return text
end

local CHARACTERS = { "a", "a", "a", "b", "b", "1", " ", "\v", "(", ")", "]", "-", "^", "\0", "\200" }
local ITEMS = {
    "a", "a", "b", ".", ".", "%a", "%d", "%s", "%S", "%z", "%p", "%W", "%(", "[ab]", "[^a]", "[]]",
    "[a-]", "[%d-b]", "[ -%]]", "*", "*", "+", "-", "?", "(", ")", "(.)", "(a*)", "(.-)", "()", "%1",
    "%2", "%b()", "%baa", "%b", "%f[a]", "%f[%z]", "%f", "^", "$", "[", "%", "\0",
}
local TEMPLATES = { "x", "%0", "%1", "%2", "%%", "%" }

local function subject() return joined(CHARACTERS, 8) end
local function pattern() return joined(ITEMS, 4) end
local function index() if below(4) > 0 then return below(9) - 3 end end
local function list()
    local items, kinds = {}, pick({ { 3, -1, 2.5, 1e15 }, { "b", "a", "", "a\0b", "\200" }, { 1, "1" } })
    for at = 1, below(6) do items[at] = pick(kinds) end
    return items
end
local function contents(items)
    return items[-2], items[-1], items[0], items[1], items[2], items[3], items[4], items[5], items[6]
end

local CASES = {
    function() return string.find(subject(), pattern(), index(), below(4) == 0) end,
    function() return string.match(subject(), pattern(), index()) end,
    function() return string.gsub(subject(), pattern(), joined(TEMPLATES, 2), index()) end,
    function() return string.gsub(subject(), pattern(), function(a, b) return a ~= "b" and (b or 7) end) end,
    function() return string.gsub(subject(), joined({ "a", ".", "(.)", "()", "*" }, 3), { a = "x", "y" }) end,
    function()
        local found = ""
        for a, b in string.gmatch(subject(), pattern()) do found = found .. a .. "," .. tostring(b) .. ";" end
        return found
    end,
    function() return string.rep(subject(), index()), string.char(below(300), 65) end,
    function() return string.format(joined({ "%d", "%5.2f", "%s", "%q", "%y" }, 3), 1 / 3, pick(list()) or 1) end,
    function() return math.max(pick(list()), 2), math.min(2, pick(list())) end,
    function() return unpack(list(), index(), index()) end,
    function() return table.concat(list(), pick({ ",", 1 }), index(), index()) end,
    function() local items = list() table.insert(items, index(), "new") return contents(items) end,
    function() local items = list() return table.remove(items, index()), contents(items) end,
    function() local items = list() table.sort(items) return contents(items) end,
}

local function line(ok, ...)
    local text = tostring(ok)
    for at = 1, select("#", ...) do text = text .. "|" .. type((select(at, ...))) .. " " .. tostring((select(at, ...))) end
    -- Positions and function names in messages differ after a tail call.
    return ok and text or (text:gsub("user_script:%d+: ", ""):gsub(" to '[%a?]+'", ""))
end

local lines = {}
for at = 1, 100 do
    local case = below(#CASES) + 1
    lines[at] = case .. " " .. line(pcall(CASES[case]))
end
return lines
