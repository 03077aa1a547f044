-- Replies on their way to Python.
--
-- A reply leaves as a row of values. A string, a number or nil stands for itself. Before anything else stands `true`,
-- and then its kind:
--
-- | after `true` | a reply |
-- |---|---|
-- | `*` and a count | an array. Its elements follow |
-- | `%` and a count, `~` and a count | a map or a set. Its names and values, or its members, follow |
-- | `+` or `-` and a text | a status or an error |
-- | `,` `(` `#` and a value | a double, a big number, a boolean |
-- | `=`, a format and a text | a verbatim string |
-- | `!`, a text, a source and a line | the error that has ended the script. The source is false if Lua itself failed |

local state = ...
local getmetatable, next, type, unpack = getmetatable, next, type, unpack

local DEPTH_MAX = 100
-- How many values leave at once. No function can return many more.
local CHUNK_SIZE = 4000

local values, length, sent
local add

local function add_tagged(kind, value)
    values[length + 1], values[length + 2], values[length + 3] = true, kind, value
    length = length + 3
end

-- Return the content of a table without what its metatable adds.
local function raw_copy(tbl)
    local copy = {}
    for key, value in next, tbl do
        copy[key] = value
    end
    return copy
end

-- Add the reply that one of the fields of a table stands for. Returns false if there is no such field.
local function add_resp3_scalar(tbl)
    local double, big_number, verbatim = tbl.double, tbl.big_number, tbl.verbatim_string
    if not double and not big_number and not verbatim then -- nearly always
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

-- Return whether more values follow, and the next values of the row.
function replies.more()
    local from = sent + 1
    sent = length < sent + CHUNK_SIZE and length or sent + CHUNK_SIZE
    return sent < length, unpack(values, from, sent)
end

-- Return the same for a new reply.
function replies.send(value)
    values, length, sent = {}, 0, 0
    add(value, 0)
    return replies.more()
end

-- Return the same for the error that has ended a script.
function replies.send_error(text, source, line)
    values, length, sent = {true, '!', text, source, line}, 5, 0
    return replies.more()
end

return replies
