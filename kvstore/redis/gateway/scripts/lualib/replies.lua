-- Flattening of replies for transfer to Python.
--
-- A reply is passed as a flat sequence of values. Strings, numbers and nil represent themselves. Anything else starts
-- with `true`, followed by a tag:
--
-- | tag and payload | reply |
-- |---|---|
-- | `*`, count | an array, followed by its elements |
-- | `%` or `~`, count | a map or a set, followed by its keys and values, or its members |
-- | `+` or `-`, message | a status or an error |
-- | `,`, `(` or `#`, value | a double, a big number or a boolean |
-- | `=`, format, string | a verbatim string |
-- | `!`, message, source, line | an uncaught script error. The source is false if Lua itself failed |

local state = ...
local getmetatable, next, type, unpack = getmetatable, next, type, unpack

local DEPTH_MAX = 100
-- Values returned per call. A function cannot return many more.
local CHUNK_SIZE = 4000

local values, length, sent
local add

local function add_tagged(kind, value)
    values[length + 1], values[length + 2], values[length + 3] = true, kind, value
    length = length + 3
end

-- Return a shallow copy of a table, without its metatable.
local function raw_copy(tbl)
    local copy = {}
    for key, value in next, tbl do
        copy[key] = value
    end
    return copy
end

-- Append a double, big number or verbatim string. Return false if the table represents none of these.
local function add_resp3_scalar(tbl)
    local double, big_number, verbatim = tbl.double, tbl.big_number, tbl.verbatim_string
    if not double and not big_number and not verbatim then -- the common case
        return false
    elseif type(double) == 'number' then
        add_tagged(',', double)
    elseif type(big_number) == 'string' then
        add_tagged('(', big_number)
    elseif type(verbatim) == 'table' and type(verbatim.format) == 'string' and type(verbatim.string) == 'string' then
        add_tagged('=', verbatim.format)
        length = length + 1
        values[length] = verbatim.string
    else
        return false
    end
    return true
end

local function add_table(tbl, depth)
    if depth > DEPTH_MAX then
        return add_tagged('-', 'ERR reached lua stack limit')
    elseif getmetatable(tbl) ~= nil then
        tbl = raw_copy(tbl)
    end
    local err, ok, map, set = tbl.err, tbl.ok, tbl.map, tbl.set
    if err and type(err) == 'string' then
        return add_tagged('-', err)
    elseif ok and type(ok) == 'string' then
        return add_tagged('+', ok)
    elseif add_resp3_scalar(tbl) then
        return
    end
    local count, count_index = 0, length + 3
    if map and type(map) == 'table' then
        add_tagged('%', 0)
        for key, value in next, map do
            count = count + 1
            add(key, depth + 1)
            add(value, depth + 1)
        end
    elseif set and type(set) == 'table' then
        add_tagged('~', 0)
        for key in next, set do
            count = count + 1
            add(key, depth + 1)
        end
    else
        add_tagged('*', 0)
        local value = tbl[1]
        while value ~= nil do
            count = count + 1
            add(value, depth + 1)
            value = tbl[count + 1]
        end
    end
    values[count_index] = count
end

function add(value, depth)
    local kind = type(value)
    if kind == 'string' or kind == 'number' then
        length = length + 1
        values[length] = value
    elseif kind == 'table' then
        add_table(value, depth)
    elseif kind == 'boolean' and state.protocol == 3 then
        add_tagged('#', value)
    else
        length = length + 1
        values[length] = value == true and 1 or nil
    end
end

local replies = {}

-- Return whether more chunks follow, and the values of the next chunk.
function replies.more()
    local from = sent + 1
    sent = length < sent + CHUNK_SIZE and length or sent + CHUNK_SIZE
    return sent < length, unpack(values, from, sent)
end

-- Flatten a reply and return its first chunk, like `more`.
function replies.send(value)
    values, length, sent = {}, 0, 0
    add(value, 0)
    return replies.more()
end

-- Flatten an uncaught script error and return it, like `more`.
function replies.send_error(text, source, line)
    values, length, sent = {true, '!', text, source, line}, 5, 0
    return replies.more()
end

return replies
