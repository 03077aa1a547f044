-- The library `cmsgpack`: values in the format MessagePack.

local errors, floats, unpack = ...
local byte, char, concat, floor, frexp, sub = string.byte, string.char, table.concat, math.floor, math.frexp, string.sub
local bad_argument, fail, to_number, to_text = errors.bad_argument, errors.fail, errors.number, errors.text
local natural, read_float, read_natural, write_float = floats.natural, floats.read, floats.read_natural, floats.write
local next, select, type = next, select, type

-- Tables below this depth become nil. So a table that contains itself has an end.
local DEPTH_MAX = 16
local RESULTS_MAX = 7990 -- as many as a function in C can return
local READ_DEPTH_MAX = 4000 -- the stack has no room for much more
local TOO_MANY = 'stack overflow (too many return values at once; use unpack_one or unpack_limit instead.)'
local INFINITY = 1 / 0

-- --- writing --------------------------------------------------------------------------------------------------------

-- Return the bytes of a length, for the first of the types that has room for it. A small length is a part of the type.
local function length_bytes(length, small, small_max, medium, large)
    if length <= small_max then
        return char(small + length)
    elseif length < 2 ^ 8 and small == 0xa0 then -- only strings have this type
        return char(0xd9, length)
    elseif length < 2 ^ 16 then
        return char(medium) .. natural(length, 2)
    end
    return char(large) .. natural(length, 4)
end

local function integer_bytes(value)
    if value >= 0 then
        if value < 128 then
            return char(value)
        elseif value < 2 ^ 8 then
            return char(0xcc, value)
        elseif value < 2 ^ 16 then
            return char(0xcd) .. natural(value, 2)
        elseif value < 2 ^ 32 then
            return char(0xce) .. natural(value, 4)
        end
        return char(0xcf) .. natural(value, 8)
    elseif value >= -32 then
        return char(256 + value)
    elseif value >= -2 ^ 7 then
        return char(0xd0, 256 + value)
    elseif value >= -2 ^ 15 then
        return char(0xd1) .. natural(2 ^ 16 + value, 2)
    elseif value >= -2 ^ 31 then
        return char(0xd2) .. natural(2 ^ 32 + value, 4)
    end
    return char(0xd3) .. natural(floor(value / 2 ^ 32) % 2 ^ 32, 4) .. natural(value % 2 ^ 32, 4)
end

local function number_bytes(value)
    if value % 1 == 0 and value >= -2 ^ 63 and value < 2 ^ 63 then
        return integer_bytes(value)
    end
    if (value == INFINITY or value == -INFINITY or frexp(value) * 2 ^ 24 % 1 == 0) then -- it may be an exact float
        local bytes = write_float(value, 4)
        if read_float(bytes, 1, 4) == value then
            return '\202' .. bytes
        end
    end
    return '\203' .. write_float(value, 8)
end

-- Return how many elements a table has, and whether their keys are the numbers from 1 on.
local function count_of(list)
    local count, last, is_array = 0, 0, true
    for key in next, list do
        count = count + 1
        if is_array and type(key) == 'number' and key > 0 and key % 1 == 0 and key < 2 ^ 31 then
            last = key > last and key or last
        else
            is_array = false
        end
    end
    return count, is_array and last == count
end

-- Add the bytes of a value to `parts`.
local function add(parts, value, depth)
    local kind = type(value)
    local part = '\192' -- nil, and whatever else has no bytes
    if kind == 'string' then
        parts[#parts + 1] = length_bytes(#value, 0xa0, 31, 0xda, 0xdb)
        part = value
    elseif kind == 'number' then
        part = number_bytes(value)
    elseif kind == 'boolean' then
        part = value and '\195' or '\194'
    elseif kind == 'table' and depth < DEPTH_MAX then
        local count, is_array = count_of(value)
        if is_array then
            parts[#parts + 1] = length_bytes(count, 0x90, 15, 0xdc, 0xdd)
            for place = 1, count do
                add(parts, value[place], depth + 1)
            end
        else
            parts[#parts + 1] = length_bytes(count, 0x80, 15, 0xde, 0xdf)
            for key, element in next, value do
                add(parts, key, depth + 1)
                add(parts, element, depth + 1)
            end
        end
        return
    end
    parts[#parts + 1] = part
end

local cmsgpack = {
    _NAME = 'cmsgpack',
    _VERSION = 'lua-cmsgpack 0.4.0',
    _DESCRIPTION = 'MessagePack for Lua',
}

function cmsgpack.pack(...)
    local count = select('#', ...)
    if count == 0 then
        bad_argument(0, 'pack', 'MessagePack pack needs input.')
    end
    local parts = {}
    for place = 1, count do
        add(parts, (select(place, ...)), 0)
    end
    return concat(parts)
end

-- --- reading --------------------------------------------------------------------------------------------------------

-- Raise an error if the text has less than `size` bytes from `at` on.
local function need(text, at, size)
    if at + size - 1 > #text then
        fail('Missing bytes in input.')
    end
end

local read

local function read_text(text, at, size)
    need(text, at, size)
    return sub(text, at, at + size - 1), at + size
end

local function read_array(text, at, count, depth)
    local found = {}
    for place = 1, count do
        found[place], at = read(text, at, depth + 1)
    end
    return found, at
end

local function read_map(text, at, count, depth)
    local found = {}
    for _ = 1, count do
        local key, value
        key, at = read(text, at, depth + 1)
        value, at = read(text, at, depth + 1)
        found[key] = value
    end
    return found, at
end

-- Types whose length follows, with its size in bytes.
local WITH_LENGTH = {
    [0xd9] = {read_text, 1}, [0xda] = {read_text, 2}, [0xdb] = {read_text, 4},
    [0xdc] = {read_array, 2}, [0xdd] = {read_array, 4}, [0xde] = {read_map, 2}, [0xdf] = {read_map, 4},
}
local UNSIGNED = {[0xcc] = 1, [0xcd] = 2, [0xce] = 4}
local SIGNED = {[0xd0] = 1, [0xd1] = 2, [0xd2] = 4}
local FLOATS = {[0xca] = 4, [0xcb] = 8}

-- Return the value that begins at `at`, and the place after it.
function read(text, at, depth)
    local kind = byte(text, at)
    if not kind then
        need(text, at, 1)
    elseif depth > READ_DEPTH_MAX then
        fail(TOO_MANY)
    end
    at = at + 1
    if kind >= 0xa0 and kind < 0xc0 and at + kind - 0xa1 <= #text then -- most values are short strings
        return sub(text, at, at + kind - 0xa1), at + kind - 0xa0
    elseif kind < 0x80 then
        return kind, at
    elseif kind < 0x90 then
        return read_map(text, at, kind - 0x80, depth)
    elseif kind < 0xa0 then
        return read_array(text, at, kind - 0x90, depth)
    elseif kind < 0xc0 then
        return read_text(text, at, kind - 0xa0)
    elseif kind >= 0xe0 then
        return kind - 256, at
    elseif kind == 0xc0 then
        return nil, at
    elseif kind == 0xc2 or kind == 0xc3 then
        return kind == 0xc3, at
    elseif WITH_LENGTH[kind] then
        local read_body, size = WITH_LENGTH[kind][1], WITH_LENGTH[kind][2]
        need(text, at, size)
        return read_body(text, at + size, read_natural(text, at, size), depth)
    elseif FLOATS[kind] then
        local size = FLOATS[kind]
        need(text, at, size)
        return read_float(text, at, size), at + size
    elseif UNSIGNED[kind] or SIGNED[kind] then
        local size = UNSIGNED[kind] or SIGNED[kind]
        need(text, at, size)
        local value = read_natural(text, at, size)
        return SIGNED[kind] and value >= 256 ^ size / 2 and value - 256 ^ size or value, at + size
    elseif kind == 0xcf or kind == 0xd3 then -- Redis reads unsigned ones as signed ones as well
        need(text, at, 8)
        local high = read_natural(text, at, 4)
        return (high >= 2 ^ 31 and high - 2 ^ 32 or high) * 2 ^ 32 + read_natural(text, at + 4, 4), at + 8
    end
    fail('Bad data format in input.')
end

-- Return at most `limit` values from a place on. Before them stands the place after them, or -1 at the end. If `limit`
-- and `offset` are 0, return all values and no place.
local function read_all(text, limit, offset)
    if offset < 0 or limit < 0 then
        fail('Invalid request to unpack with offset of ' .. offset .. ' and limit of ' .. #text .. '.')
    elseif offset > #text then
        fail('Start offset ' .. offset .. ' greater than input length ' .. #text .. '.')
    end
    local has_slot = limit ~= 0 or offset ~= 0
    limit = has_slot and limit or RESULTS_MAX + 1
    local found, count, at = {}, has_slot and 1 or 0, offset + 1
    while at <= #text and limit > 0 do
        count = count + 1
        found[count], at = read(text, at, 0)
        limit = limit - 1
        if count > RESULTS_MAX then
            fail(TOO_MANY)
        end
    end
    if has_slot then
        found[1] = at > #text and -1 or at - 1
    end
    return unpack(found, 1, count)
end

function cmsgpack.unpack(text)
    return read_all(to_text(text, 1, 'unpack'), 0, 0)
end

function cmsgpack.unpack_one(text, offset)
    offset = offset == nil and 0 or floor(to_number(offset, 2, 'unpack_one'))
    return read_all(to_text(text, 1, 'unpack_one'), 1, offset)
end

function cmsgpack.unpack_limit(text, limit, offset)
    limit = floor(to_number(limit, 2, 'unpack_limit'))
    offset = offset == nil and 0 or floor(to_number(offset, 3, 'unpack_limit'))
    return read_all(to_text(text, 1, 'unpack_limit'), limit, offset)
end

return cmsgpack
