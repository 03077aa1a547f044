-- The script environment, and the entry point that runs a script.
--
-- `state` holds per-script settings: `protocol`, and a list of functions that restore the defaults.

local errors, state, read_only, safe, libraries, replies = ...
local describe, to_string = errors.describe, errors.to_string
local byte, concat, match = string.byte, table.concat, string.match
local error, getmetatable, loadstring, next, pcall, select, setfenv, setmetatable, tostring, type, xpcall =
    error, getmetatable, loadstring, next, pcall, select, setfenv, setmetatable, tostring, type, xpcall

local globals

-- --- dynamically loaded code ----------------------------------------------------------------------------------------

-- Compile code and return the function, or nil and an error. Lua 5.1 may free the chunk name while still using it, so a
-- reference is held here, truncated at the first NUL byte as Lua does.
local function compile(text, name)
    name = match(name, '^%Z*')
    if byte(text) == 27 then -- bytecode could escape the sandbox; a space makes it a syntax error
        text = ' ' .. text
    end
    local loaded, err = loadstring(text, name)
    return loaded and setfenv(loaded, globals), err
end

function safe.loadstring(text, name)
    text = to_string(text, 1, 'loadstring')
    return compile(text, name == nil and text or to_string(name, 2, 'loadstring'))
end

function safe.load(read, name)
    if type(read) ~= 'function' then
        errors.bad_argument(1, 'load', 'function expected, got ' .. (read == nil and 'no value' or type(read)))
    end
    local parts = {}
    local ok, err = pcall(function()
        local part = read()
        while part ~= nil and part ~= '' do
            if type(part) ~= 'string' and type(part) ~= 'number' then
                error('reader function must return a string', 0)
            end
            parts[#parts + 1] = part
            part = read()
        end
    end)
    if not ok then
        return nil, err
    end
    return compile(concat(parts), name == nil and '=(load)' or to_string(name, 2, 'load'))
end

-- --- globals --------------------------------------------------------------------------------------------------------

-- Return a copy of a standard library with some functions overridden.
local function with_overrides(library, overrides)
    local copy = {}
    for name, value in next, library do
        copy[name] = overrides[name] or value
    end
    return copy
end

local strings = with_overrides(string, safe)
local environment = {
    _VERSION = _VERSION,
    assert = assert,
    bit = read_only(libraries.bit),
    cjson = read_only(libraries.cjson),
    cmsgpack = read_only(libraries.cmsgpack),
    collectgarbage = safe.collectgarbage,
    coroutine = read_only(libraries.coroutine),
    error = error,
    gcinfo = gcinfo,
    getmetatable = getmetatable,
    ipairs = ipairs,
    load = safe.load,
    loadstring = safe.loadstring,
    math = read_only(with_overrides(math, libraries.random)),
    next = next,
    pairs = pairs,
    pcall = safe.pcall,
    rawequal = rawequal,
    rawget = rawget,
    rawset = safe.rawset,
    redis = read_only(libraries.redis),
    select = select,
    setmetatable = safe.setmetatable,
    string = read_only(strings),
    struct = read_only(libraries.struct),
    table = read_only(with_overrides(table, safe)),
    tonumber = tonumber,
    tostring = tostring,
    type = type,
    unpack = safe.unpack,
    xpcall = safe.xpcall,
}
globals = read_only(environment, read_only({}))
environment._G = globals
setmetatable(environment, {
    __index = function(_, name)
        if type(name) ~= 'string' and type(name) ~= 'number' then
            errors.fail('Second argument to luaProtectedTableError must be a string or number')
        end
        errors.fail("Script attempted to access nonexistent global variable '" .. name .. "'")
    end,
})

-- Method calls on strings, such as `text:upper()`, must use the safe library too.
local string_metatable = getmetatable('')
string_metatable.__index = strings
string_metatable.__metatable = read_only({__index = environment.string})

-- --- execution ------------------------------------------------------------------------------------------------------

-- Split the arguments into KEYS and ARGV.
local function split_arguments(key_count, first, ...)
    if key_count == 1 then
        return {first}, {...}
    elseif key_count == 0 then
        return {}, {first, ...}
    end
    local all, keys = {first, ...}, {}
    for i = 1, key_count do
        keys[i] = all[i]
    end
    return keys, {select(key_count, ...)}
end

-- Run a script. A string, number or nil is returned directly, and any other reply is flattened (`replies.lua`). If
-- `key_count` is negative, the remaining arguments are the KEYS and ARGV tables.
local function run(script, key_count, ...)
    for i = #state, 1, -1 do -- undo the previous script's settings
        state[i]()
        state[i] = nil
    end
    if key_count < 0 then
        environment.KEYS, environment.ARGV = ...
    else
        environment.KEYS, environment.ARGV = split_arguments(key_count, ...)
    end
    local ok, result = xpcall(script, describe)
    local kind = type(result)
    if not ok then
        if kind == 'table' then
            return replies.send_error(result.text, result.source, result.line)
        end
        return replies.send_error(tostring(result), false) -- out of memory
    elseif kind == 'string' or kind == 'number' or kind == 'nil' then
        return result
    end
    return replies.send(result)
end

-- Bind a compiled script to the sandboxed globals.
local function prepare(script)
    return setfenv(script, globals)
end

return run, prepare, environment
