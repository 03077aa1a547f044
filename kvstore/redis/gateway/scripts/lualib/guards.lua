-- Read-only tables, and safe wrappers for the Lua 5.1 functions that a script could abuse.

local errors = ...
local fail, relocate = errors.fail, errors.relocate
local find, gmatch, gsub, insert, match = string.find, string.gmatch, string.gsub, table.insert, string.match
local collectgarbage, error, pcall, rawset, setmetatable, tonumber, type, unpack =
    collectgarbage, error, pcall, rawset, setmetatable, tonumber, type, unpack

-- `unpack` crashes on a range of more than 2^31 elements. No function accepts more arguments than this limit.
local UNPACKED_MAX = 7999
-- Pattern matching uses stack space for each character of the pattern, and does not check for overflow.
local PATTERN_BYTES_MAX = 10000
local READ_ONLY = 'Attempt to modify a readonly table'

local is_read_only = {}
local safe = {}

-- Return a read-only proxy for `content`, for which `getmetatable` returns `metatable`. `rawset` and `table.insert`
-- bypass metatables, so their wrappers check for proxies explicitly.
local function read_only(content, metatable)
    local proxy = setmetatable({}, {
        __index = content,
        __newindex = function()
            fail(READ_ONLY)
        end,
        __metatable = metatable or false,
    })
    is_read_only[proxy] = true
    return proxy
end

function safe.rawset(tbl, key, value)
    if is_read_only[tbl] then
        error(READ_ONLY, 0)
    end
    return rawset(tbl, key, value)
end

function safe.setmetatable(tbl, metatable)
    if is_read_only[tbl] then
        error(READ_ONLY, 0)
    end
    return setmetatable(tbl, metatable)
end

function safe.insert(tbl, ...)
    if is_read_only[tbl] then
        error(READ_ONLY, 0)
    end
    return insert(tbl, ...)
end

-- Return whether a number fits in 32 bits. NaN does not.
local function fits_int32(number)
    return number >= -2 ^ 31 and number < 2 ^ 31
end

function safe.unpack(list, first, last)
    if first == nil and last == nil then
        return unpack(list)
    end
    local from, to = tonumber(first or 1), tonumber(last or #list)
    if from and to and not (fits_int32(from) and fits_int32(to) and to - from < UNPACKED_MAX) then
        fail('too many results to unpack')
    end
    return unpack(list, first, last)
end

local function check_pattern(pattern)
    if type(pattern) == 'string' and #pattern > PATTERN_BYTES_MAX and find(pattern, '[%^%$%*%+%?%.%(%[%%%-]') then
        fail('pattern too complex')
    end
end

function safe.find(text, pattern, from, is_plain)
    if not is_plain then
        check_pattern(pattern)
    end
    return find(text, pattern, from, is_plain)
end

function safe.match(text, pattern, from)
    check_pattern(pattern)
    return match(text, pattern, from)
end

function safe.gmatch(text, pattern)
    check_pattern(pattern)
    return gmatch(text, pattern)
end
safe.gfind = safe.gmatch

function safe.gsub(text, pattern, replacement, count)
    check_pattern(pattern)
    return gsub(text, pattern, replacement, count)
end

-- A script may trigger garbage collection, but not reconfigure it.
function safe.collectgarbage(option, value)
    if option == 'stop' or option == 'restart' or option == 'setpause' or option == 'setstepmul' then
        return 0
    end
    return collectgarbage(option or 'collect', value or 0)
end

-- As in Redis, `pcall` returns only the message of an error table that has one.
local function finish_pcall(ok, ...)
    if ok then
        return true, ...
    end
    local result = ...
    local text = type(result) == 'table' and result.err
    return false, (type(text) == 'string' or type(text) == 'number') and text or relocate(result, '')
end

function safe.pcall(...)
    return finish_pcall(pcall(...))
end

-- Run the handler after unwinding. The built-in `xpcall` runs it where the error was raised, and if that is inside the
-- timeout hook, nothing could interrupt it.
local function finish_xpcall(handler, ok, ...)
    if ok then
        return true, ...
    end
    local handler_ok, result = pcall(handler, relocate((...), ''))
    if handler_ok then
        return false, result
    end
    return false, 'error in error handling'
end

function safe.xpcall(body, handler)
    return finish_xpcall(handler, pcall(body))
end

return read_only, safe
