-- Big-endian encoding of IEEE 754 floats and unsigned integers, for `struct` and `cmsgpack`.

local byte, char, floor, frexp, ldexp = string.byte, string.char, math.floor, math.frexp, math.ldexp
local tostring = tostring

local INFINITY = 1 / 0
local floats = {}

-- Encode an unsigned integer in `size` bytes.
local function write_uint(value, size)
    if size == 4 then
        return char(floor(value / 2 ^ 24) % 256, floor(value / 2 ^ 16) % 256, floor(value / 256) % 256, value % 256)
    elseif size == 8 then
        return write_uint(floor(value / 2 ^ 32), 4) .. write_uint(value % 2 ^ 32, 4)
    elseif size == 2 then
        return char(floor(value / 256) % 256, value % 256)
    end
    return char(value % 256)
end
floats.write_uint = write_uint

-- Encode a float (`size` 4) or a double (`size` 8).
function floats.write(value, size)
    local fraction_bits, bias = 52, 1023
    if size == 4 then
        fraction_bits, bias = 23, 127
    end
    local sign = (value < 0 or 1 / value < 0) and 1 or 0
    local exponent, fraction = 2 * bias + 1, 0 -- infinity
    if value ~= value then
        fraction = 2 ^ (fraction_bits - 1)
        sign = tostring(value) == '-nan' and 1 or 0
    elseif value == 0 then
        exponent = 0
    elseif value ~= INFINITY and value ~= -INFINITY then
        fraction, exponent = frexp(value < 0 and -value or value)
        exponent = exponent + bias - 1
        -- Subnormal numbers have no implicit leading 1, and less precision.
        local bits = exponent > 0 and fraction_bits + 1 or fraction_bits + exponent
        local scaled = ldexp(fraction, bits)
        fraction = floor(scaled)
        local remainder = scaled - fraction
        if remainder > 0.5 or (remainder == 0.5 and fraction % 2 == 1) then
            fraction = fraction + 1
        end
        if exponent > 0 then
            fraction = fraction - 2 ^ fraction_bits
        else
            exponent = 0
        end
        if fraction >= 2 ^ fraction_bits then -- rounded up to the next power of two
            fraction, exponent = 0, exponent + 1
        end
        if exponent > 2 * bias then
            fraction, exponent = 0, 2 * bias + 1
        end
    end
    if size == 4 then
        return write_uint(sign * 2 ^ 31 + exponent * 2 ^ 23 + fraction, 4)
    end
    return write_uint(sign * 2 ^ 31 + exponent * 2 ^ 20 + floor(fraction / 2 ^ 32), 4)
        .. write_uint(fraction % 2 ^ 32, 4)
end

-- Decode the unsigned integer of `size` bytes at `pos`.
local function read_uint(data, pos, size)
    if size == 4 then
        local a, b, c, d = byte(data, pos, pos + 3)
        return ((a * 256 + b) * 256 + c) * 256 + d
    elseif size == 8 then
        return read_uint(data, pos, 4) * 2 ^ 32 + read_uint(data, pos + 4, 4)
    elseif size == 2 then
        local a, b = byte(data, pos, pos + 1)
        return a * 256 + b
    end
    return byte(data, pos)
end
floats.read_uint = read_uint

-- Decode the float or double at `pos`.
function floats.read(data, pos, size)
    local high = read_uint(data, pos, 4)
    local sign = 1
    if high >= 2 ^ 31 then
        sign, high = -1, high - 2 ^ 31
    end
    local fraction_bits, bias, exponent, fraction = 23, 127, floor(high / 2 ^ 23), high % 2 ^ 23
    if size == 8 then
        fraction_bits, bias, exponent = 52, 1023, floor(high / 2 ^ 20)
        fraction = high % 2 ^ 20 * 2 ^ 32 + read_uint(data, pos + 4, 4)
    end
    if exponent == 2 * bias + 1 then
        return fraction == 0 and sign * INFINITY or sign == 1 and -(0 / 0) or 0 / 0
    elseif exponent == 0 then
        return sign * ldexp(fraction, 1 - bias - fraction_bits)
    end
    return sign * ldexp(fraction + 2 ^ fraction_bits, exponent - bias - fraction_bits)
end

return floats
