-- The `struct` library: packing and unpacking of C structures.
--
-- | option | meaning |
-- |---|---|
-- | `b` `h` `i` `l` | a signed integer of 1, 2, 4 or 8 bytes. `i3` specifies the size |
-- | `B` `H` `I` `L`, `T` | an unsigned integer. `T` is 8 bytes |
-- | `f` `d` | a float or a double |
-- | `s` | a NUL-terminated string |
-- | `c5` | a five-byte string. `c0` packs the whole string, and unpacks as many bytes as the previous value says |
-- | `x` | a zero padding byte |
-- | `<` `>` `!8` | switch to little-endian or big-endian, or set the maximum alignment |

local errors, bit, floats, unpack = ...
local concat, find, floor, rep, reverse, sub =
    table.concat, string.find, math.floor, string.rep, string.reverse, string.sub
local band, write_uint, read_uint = bit.band, floats.write_uint, floats.read_uint
local bad_argument, fail, to_number, to_string = errors.bad_argument, errors.fail, errors.to_number, errors.to_string
local select, tonumber, type = select, tonumber, type

local INTEGERS = {b = 1, h = 2, i = 4, l = 8, B = 1, H = 2, I = 4, L = 8, T = 8}
local FLOATS = {f = 4, d = 8}
local SIGNED = {b = true, h = true, i = true, l = true}
local INTEGER_BYTES_MAX = 32
local RESULTS_MAX = 7990 -- the most that a C function can return

-- Return the number at `pos` in the format, or `default` if there is none, and the next position.
local function read_count(format, pos, default)
    local _, last = find(format, '^%d+', pos)
    if not last then
        return default, pos
    end
    local count = tonumber(sub(format, pos, last))
    if count >= 2 ^ 31 then
        fail('integral size overflow')
    end
    return count, last + 1
end

-- Return an iterator over a format. Given the current byte offset, it returns the next option, its size, the padding
-- before it, and whether it is big-endian.
local function iterate_options(format, name)
    local pos, alignment, big_endian = 1, 1, false
    local stop = find(format, '%z') or #format + 1
    local function next_option(offset)
        if pos >= stop then
            return nil
        end
        local option = sub(format, pos, pos)
        local size = INTEGERS[option] or FLOATS[option] or 0
        pos = pos + 1
        if option == 'i' or option == 'I' then
            size, pos = read_count(format, pos, 4)
            if size > INTEGER_BYTES_MAX then
                fail('integral size ' .. size .. ' is larger than limit of ' .. INTEGER_BYTES_MAX)
            end
        elseif option == 'c' then
            size, pos = read_count(format, pos, 1)
            return option, size, 0, big_endian
        elseif option == 'x' then
            return option, 1, 0, big_endian
        elseif option == '<' or option == '>' then
            big_endian = option == '>'
        elseif option == '!' then
            alignment, pos = read_count(format, pos, 8)
            if alignment == 0 or band(alignment, alignment - 1) ~= 0 then
                fail('alignment ' .. alignment .. ' is not a power of 2')
            end
        elseif size == 0 and option ~= 's' and option ~= ' ' and (name ~= 'size' or not find(option, '%w')) then
            bad_argument(1, name, "invalid format option '" .. option .. "'")
        end
        local padding = 0
        if size > 0 and alignment > 1 then
            local aligned = size < alignment and size or alignment
            padding = band(aligned - band(offset, aligned - 1), aligned - 1)
        end
        return option, size, padding, big_endian
    end
    return next_option
end

-- Encode the low `size` bytes of a number.
local function encode_integer(value, size, big_endian)
    if value ~= value or value < -2 ^ 63 then
        value = 2 ^ 63 -- matches the CPU's out-of-range conversion
    elseif value >= 2 ^ 64 then
        value = 0
    end
    value = value < 0 and -floor(-value) or floor(value)
    local bytes
    if size <= 4 then
        bytes = sub(write_uint(value % 2 ^ 32, 4), -size)
    else
        bytes = sub(write_uint(floor(value / 2 ^ 32) % 2 ^ 32, 4) .. write_uint(value % 2 ^ 32, 4), -size)
        bytes = rep('\0', size - #bytes) .. bytes
    end
    return big_endian and bytes or reverse(bytes)
end

-- Decode a big-endian integer.
local function decode_integer(bytes, is_signed)
    local size = #bytes
    local high, low
    if size > 4 then
        bytes = rep('\0', 8 - size) .. sub(bytes, -8)
        high, low = read_uint(bytes, 1, 4), read_uint(bytes, 5, 4)
        local limit = 256 ^ (size < 8 and size - 4 or 4)
        if is_signed and high >= limit / 2 then
            high = high - limit
        end
        return high * 2 ^ 32 + low
    end
    low = read_uint(rep('\0', 4 - size) .. bytes, 1, 4)
    return is_signed and size > 0 and low >= 256 ^ size / 2 and low - 256 ^ size or low
end

local struct = {}

function struct.pack(format, ...)
    format = to_string(format, 1, 'pack')
    local parts, length, arg_index = {}, 0, 1
    local next_option = iterate_options(format, 'pack')
    local option, size, padding, big_endian = next_option(0)
    while option do
        if padding > 0 then
            parts[#parts + 1] = rep('\0', padding)
        end
        local part = ''
        if INTEGERS[option] or FLOATS[option] then
            local value = (select(arg_index, ...))
            arg_index = arg_index + 1
            if type(value) ~= 'number' then
                value = to_number(value, arg_index, 'pack', 'nil')
            end
            if INTEGERS[option] then
                part = size == 0 and '' or encode_integer(value, size, big_endian)
            else
                part = floats.write(value, size)
                part = big_endian and part or reverse(part)
            end
        elseif option == 'x' then
            part = '\0'
        elseif option == 's' or option == 'c' then
            part = to_string((select(arg_index, ...)), arg_index + 1, 'pack', 'nil')
            arg_index = arg_index + 1
            if #part < size then
                bad_argument(arg_index + 1, 'pack', 'string too short')
            end
            part = option == 's' and part .. '\0' or size > 0 and sub(part, 1, size) or part
        end
        parts[#parts + 1] = part
        length = length + padding + #part
        option, size, padding, big_endian = next_option(length)
    end
    return concat(parts)
end

function struct.unpack(format, data, offset)
    format, data = to_string(format, 1, 'unpack'), to_string(data, 2, 'unpack')
    offset = offset == nil and 0 or floor(to_number(offset, 3, 'unpack')) - 1
    if offset == -1 then
        bad_argument(3, 'unpack', 'offset must be 1 or greater')
    elseif offset > #data and find(format, '^%Z') then
        bad_argument(2, 'unpack', 'data string too short')
    end
    local results, count = {}, 0
    local next_option = iterate_options(format, 'unpack')
    local option, size, padding, big_endian = next_option(offset)
    while option do
        offset = offset + padding
        if offset < 0 or offset + size > #data then
            bad_argument(2, 'unpack', 'data string too short')
        end
        local value
        if INTEGERS[option] then
            local bytes = sub(data, offset + 1, offset + size)
            value = decode_integer(big_endian and bytes or reverse(bytes), SIGNED[option])
        elseif FLOATS[option] then
            local bytes = sub(data, offset + 1, offset + size)
            value = floats.read(big_endian and bytes or reverse(bytes), 1, size)
        elseif option == 'c' then
            if size == 0 then
                size = tonumber(results[count])
                if not size then
                    fail("format 'c0' needs a previous size")
                end
                size = floor(size)
                count = count - 1
                if size < 0 or offset + size > #data then
                    bad_argument(2, 'unpack', 'data string too short')
                end
            end
            value = sub(data, offset + 1, offset + size)
        elseif option == 's' then
            local last = find(data, '%z', offset + 1)
            if not last then
                fail('unfinished string in data')
            end
            value, size = sub(data, offset + 1, last - 1), last - offset
        end
        if value then
            count = count + 1
            results[count] = value
            if count > RESULTS_MAX then
                fail('stack overflow (too many results)')
            end
        end
        offset = offset + size
        option, size, padding, big_endian = next_option(offset)
    end
    results[count + 1] = offset + 1
    return unpack(results, 1, count + 1)
end

function struct.size(format)
    format = to_string(format, 1, 'size')
    local length = 0
    local next_option = iterate_options(format, 'size')
    local option, size, padding = next_option(0)
    while option do
        if option == 's' or (option == 'c' and size == 0) then
            bad_argument(1, 'size', "option '" .. option .. (option == 'c' and '0' or '') .. "' has no fixed size")
        end
        length = length + padding + size
        option, size, padding = next_option(length)
    end
    return length
end

return struct
