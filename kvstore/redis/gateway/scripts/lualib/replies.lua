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
local CHUNK = 4000

local row, length, sent
local add

local function add_marked(kind, value)
    row[length + 1], row[length + 2], row[length + 3] = true, kind, value
    length = length + 3
end

-- Return the content of a table without what its metatable adds.
local function raw(list)
    local found = {}
    for key, value in next, list do
        found[key] = value
    end
    return found
end

-- Add the reply that one of the fields of a table stands for. Returns false if there is no such field.
local function add_field(list)
    local double, big_number, verbatim = list.double, list.big_number, list.verbatim_string
    if not double and not big_number and not verbatim then -- nearly always
        return false
    elseif type(double) == 'number' then
        add_marked(',', double)
    elseif type(big_number) == 'string' then
        add_marked('(', big_number)
    elseif type(verbatim) == 'table' and type(verbatim.format) == 'string' and type(verbatim.string) == 'string' then
        add_marked('=', verbatim.format)
        length = length + 1
        row[length] = verbatim.string
    else
        return false
    end
    return true
end

local function add_table(list, depth)
    if depth > DEPTH_MAX then
        return add_marked('-', 'ERR reached lua stack limit')
    elseif getmetatable(list) ~= nil then
        list = raw(list)
    end
    local err, ok, map, set = list.err, list.ok, list.map, list.set
    if err and type(err) == 'string' then
        return add_marked('-', err)
    elseif ok and type(ok) == 'string' then
        return add_marked('+', ok)
    elseif add_field(list) then
        return
    end
    local count, count_at = 0, length + 3
    if map and type(map) == 'table' then
        add_marked('%', 0)
        for key, value in next, map do
            count = count + 1
            add(key, depth + 1)
            add(value, depth + 1)
        end
    elseif set and type(set) == 'table' then
        add_marked('~', 0)
        for key in next, set do
            count = count + 1
            add(key, depth + 1)
        end
    else
        add_marked('*', 0)
        local value = list[1]
        while value ~= nil do
            count = count + 1
            add(value, depth + 1)
            value = list[count + 1]
        end
    end
    row[count_at] = count
end

function add(value, depth)
    local kind = type(value)
    if kind == 'string' or kind == 'number' then
        length = length + 1
        row[length] = value
    elseif kind == 'table' then
        add_table(value, depth)
    elseif kind == 'boolean' and state.protocol == 3 then
        add_marked('#', value)
    else
        length = length + 1
        row[length] = value == true and 1 or nil
    end
end

local replies = {}

-- Return whether more values follow, and the next values of the row.
function replies.more()
    local from = sent + 1
    sent = length < sent + CHUNK and length or sent + CHUNK
    return sent < length, unpack(row, from, sent)
end

-- Return the same for a new reply.
function replies.send(value)
    row, length, sent = {}, 0, 0
    add(value, 0)
    return replies.more()
end

-- Return the same for the error that has ended a script.
function replies.send_error(text, source, line)
    row, length, sent = {true, '!', text, source, line}, 5, 0
    return replies.more()
end

return replies
