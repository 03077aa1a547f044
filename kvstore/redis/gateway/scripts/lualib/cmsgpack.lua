-- The `cmsgpack` library: MessagePack encoding and decoding.

local errors, floats, unpack = ...
local byte, char, concat, floor, frexp, sub = string.byte, string.char, table.concat, math.floor, math.frexp, string.sub
local bad_argument, fail, to_number, to_string = errors.bad_argument, errors.fail, errors.to_number, errors.to_string
local write_uint, read_float, read_uint, write_float = floats.write_uint, floats.read, floats.read_uint, floats.write
local next, select, type = next, select, type

-- Tables nested deeper than this are encoded as nil, which also breaks cycles.
local DEPTH_MAX = 16
local RESULTS_MAX = 7990 -- the most that a C function can return
local READ_DEPTH_MAX = 4000 -- avoids a stack overflow
local TOO_MANY_RESULTS = 'stack overflow (too many return values at once; use unpack_one or unpack_limit instead.)'
local INFINITY = 1 / 0

-- --- encoding -------------------------------------------------------------------------------------------------------

-- Encode a type tag and length in the smallest format that fits. The fix formats embed the length in the tag.
local function encode_header(length, fix_tag, fix_max, tag16, tag32)
    if length <= fix_max then
        return char(fix_tag + length)
    elseif length < 2 ^ 8 and fix_tag == 0xa0 then -- only strings have an 8-bit format
        return char(0xd9, length)
    elseif length < 2 ^ 16 then
        return char(tag16) .. write_uint(length, 2)
    end
    return char(tag32) .. write_uint(length, 4)
end

local function encode_integer(value)
    if value >= 0 then
        if value < 128 then
            return char(value)
        elseif value < 2 ^ 8 then
            return char(0xcc, value)
        elseif value < 2 ^ 16 then
            return char(0xcd) .. write_uint(value, 2)
        elseif value < 2 ^ 32 then
            return char(0xce) .. write_uint(value, 4)
        end
        return char(0xcf) .. write_uint(value, 8)
    elseif value >= -32 then
        return char(256 + value)
    elseif value >= -2 ^ 7 then
        return char(0xd0, 256 + value)
    elseif value >= -2 ^ 15 then
        return char(0xd1) .. write_uint(2 ^ 16 + value, 2)
    elseif value >= -2 ^ 31 then
        return char(0xd2) .. write_uint(2 ^ 32 + value, 4)
    end
    return char(0xd3) .. write_uint(floor(value / 2 ^ 32) % 2 ^ 32, 4) .. write_uint(value % 2 ^ 32, 4)
end

local function encode_number(value)
    if value % 1 == 0 and value >= -2 ^ 63 and value < 2 ^ 63 then
        return encode_integer(value)
    end
    if (value == INFINITY or value == -INFINITY or frexp(value) * 2 ^ 24 % 1 == 0) then -- may fit a float32 exactly
        local bytes = write_float(value, 4)
        if read_float(bytes, 1, 4) == value then
            return '\202' .. bytes
        end
    end
    return '\203' .. write_float(value, 8)
end

-- Return a table's element count, and whether its keys are exactly 1..count.
local function count_elements(tbl)
    local count, last, is_array = 0, 0, true
    for key in next, tbl do
        count = count + 1
        if is_array and type(key) == 'number' and key > 0 and key % 1 == 0 and key < 2 ^ 31 then
            last = key > last and key or last
        else
            is_array = false
        end
    end
    return count, is_array and last == count
end

-- Append a value's encoding to `parts`.
local function encode(parts, value, depth)
    local kind = type(value)
    local part = '\192' -- nil, also used for unsupported types
    if kind == 'string' then
        parts[#parts + 1] = encode_header(#value, 0xa0, 31, 0xda, 0xdb)
        part = value
    elseif kind == 'number' then
        part = encode_number(value)
    elseif kind == 'boolean' then
        part = value and '\195' or '\194'
    elseif kind == 'table' and depth < DEPTH_MAX then
        local count, is_array = count_elements(value)
        if is_array then
            parts[#parts + 1] = encode_header(count, 0x90, 15, 0xdc, 0xdd)
            for i = 1, count do
                encode(parts, value[i], depth + 1)
            end
        else
            parts[#parts + 1] = encode_header(count, 0x80, 15, 0xde, 0xdf)
            for key, element in next, value do
                encode(parts, key, depth + 1)
                encode(parts, element, depth + 1)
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
    for i = 1, count do
        encode(parts, (select(i, ...)), 0)
    end
    return concat(parts)
end

-- --- decoding -------------------------------------------------------------------------------------------------------

-- Raise an error unless `size` bytes are available at `pos`.
local function require_bytes(data, pos, size)
    if pos + size - 1 > #data then
        fail('Missing bytes in input.')
    end
end

local read

local function read_string(data, pos, size)
    require_bytes(data, pos, size)
    return sub(data, pos, pos + size - 1), pos + size
end

local function read_array(data, pos, count, depth)
    local array = {}
    for i = 1, count do
        array[i], pos = read(data, pos, depth + 1)
    end
    return array, pos
end

local function read_map(data, pos, count, depth)
    local map = {}
    for _ = 1, count do
        local key, value
        key, pos = read(data, pos, depth + 1)
        value, pos = read(data, pos, depth + 1)
        map[key] = value
    end
    return map, pos
end

-- Length-prefixed types: tag -> {reader, size of the length field in bytes}.
local LENGTH_PREFIXED = {
    [0xd9] = {read_string, 1}, [0xda] = {read_string, 2}, [0xdb] = {read_string, 4},
    [0xdc] = {read_array, 2}, [0xdd] = {read_array, 4}, [0xde] = {read_map, 2}, [0xdf] = {read_map, 4},
}
local UNSIGNED = {[0xcc] = 1, [0xcd] = 2, [0xce] = 4}
local SIGNED = {[0xd0] = 1, [0xd1] = 2, [0xd2] = 4}
local FLOATS = {[0xca] = 4, [0xcb] = 8}

-- Return the value at `pos` and the next position.
function read(data, pos, depth)
    local tag = byte(data, pos)
    if not tag then
        require_bytes(data, pos, 1)
    elseif depth > READ_DEPTH_MAX then
        fail(TOO_MANY_RESULTS)
    end
    pos = pos + 1
    if tag >= 0xa0 and tag < 0xc0 and pos + tag - 0xa1 <= #data then -- most values are short strings
        return sub(data, pos, pos + tag - 0xa1), pos + tag - 0xa0
    elseif tag < 0x80 then
        return tag, pos
    elseif tag < 0x90 then
        return read_map(data, pos, tag - 0x80, depth)
    elseif tag < 0xa0 then
        return read_array(data, pos, tag - 0x90, depth)
    elseif tag < 0xc0 then
        return read_string(data, pos, tag - 0xa0)
    elseif tag >= 0xe0 then
        return tag - 256, pos
    elseif tag == 0xc0 then
        return nil, pos
    elseif tag == 0xc2 or tag == 0xc3 then
        return tag == 0xc3, pos
    elseif LENGTH_PREFIXED[tag] then
        local read_body, size = LENGTH_PREFIXED[tag][1], LENGTH_PREFIXED[tag][2]
        require_bytes(data, pos, size)
        return read_body(data, pos + size, read_uint(data, pos, size), depth)
    elseif FLOATS[tag] then
        local size = FLOATS[tag]
        require_bytes(data, pos, size)
        return read_float(data, pos, size), pos + size
    elseif UNSIGNED[tag] or SIGNED[tag] then
        local size = UNSIGNED[tag] or SIGNED[tag]
        require_bytes(data, pos, size)
        local value = read_uint(data, pos, size)
        return SIGNED[tag] and value >= 256 ^ size / 2 and value - 256 ^ size or value, pos + size
    elseif tag == 0xcf or tag == 0xd3 then -- like Redis, read uint64 as signed
        require_bytes(data, pos, 8)
        local high = read_uint(data, pos, 4)
        return (high >= 2 ^ 31 and high - 2 ^ 32 or high) * 2 ^ 32 + read_uint(data, pos + 4, 4), pos + 8
    end
    fail('Bad data format in input.')
end

-- Return the next offset (-1 at the end), followed by up to `limit` values read from `offset`. If `limit` and `offset`
-- are both 0, return all values and no offset.
local function read_all(data, limit, offset)
    if offset < 0 or limit < 0 then
        fail('Invalid request to unpack with offset of ' .. offset .. ' and limit of ' .. #data .. '.')
    elseif offset > #data then
        fail('Start offset ' .. offset .. ' greater than input length ' .. #data .. '.')
    end
    local returns_offset = limit ~= 0 or offset ~= 0
    limit = returns_offset and limit or RESULTS_MAX + 1
    local results, count, pos = {}, returns_offset and 1 or 0, offset + 1
    while pos <= #data and limit > 0 do
        count = count + 1
        results[count], pos = read(data, pos, 0)
        limit = limit - 1
        if count > RESULTS_MAX then
            fail(TOO_MANY_RESULTS)
        end
    end
    if returns_offset then
        results[1] = pos > #data and -1 or pos - 1
    end
    return unpack(results, 1, count)
end

function cmsgpack.unpack(data)
    return read_all(to_string(data, 1, 'unpack'), 0, 0)
end

function cmsgpack.unpack_one(data, offset)
    offset = offset == nil and 0 or floor(to_number(offset, 2, 'unpack_one'))
    return read_all(to_string(data, 1, 'unpack_one'), 1, offset)
end

function cmsgpack.unpack_limit(data, limit, offset)
    limit = floor(to_number(limit, 2, 'unpack_limit'))
    offset = offset == nil and 0 or floor(to_number(offset, 3, 'unpack_limit'))
    return read_all(to_string(data, 1, 'unpack_limit'), limit, offset)
end

return cmsgpack
