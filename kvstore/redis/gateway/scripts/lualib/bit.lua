-- The `bit` library: 32-bit bitwise operations.

local errors = ...
local floor, format, frexp, select, type = math.floor, string.format, math.frexp, select, type
local to_number, sub, upper = errors.to_number, string.sub, string.upper

local MODULUS = 2 ^ 32
-- Doubles between 2^52 and 2^53 have no fractional part, so adding this rounds to an integer.
local ROUNDING_BIAS = 2 ^ 52 + 2 ^ 51

-- Convert an argument to an unsigned 32-bit integer.
local function to_uint32(value, arg_index, name)
    if type(value) ~= 'number' then
        value = to_number(value, arg_index, name)
    end
    value = value + ROUNDING_BIAS
    if value >= 2 ^ 52 and value < 2 ^ 53 then
        return value % MODULUS
    elseif value ~= value or value == 1 / 0 or value == -1 / 0 then
        return 0
    end
    return (frexp(value < 0 and -value or value) * 2 ^ 53) % MODULUS -- out of range: use the low mantissa bits
end

-- Reinterpret an unsigned 32-bit integer as signed.
local function to_signed(value)
    return value < 2 ^ 31 and value or value - MODULUS
end

-- AND[16 * a + b] is the bitwise AND of the 4-bit numbers a and b.
local AND = {}
for a = 0, 15 do
    for b = 0, 15 do
        local result = 0
        for _, bit in ipairs({1, 2, 4, 8}) do
            if a % (2 * bit) >= bit and b % (2 * bit) >= bit then
                result = result + bit
            end
        end
        AND[16 * a + b] = result
    end
end

-- Maps each mask 2^n - 1 to 2^n, so that applying it takes a single modulo.
local MASKS = {}
for size = 0, 32 do
    MASKS[2 ^ size - 1] = 2 ^ size
end

local function band(a, b)
    if MASKS[b] then
        return a % MASKS[b]
    end
    local result, weight = 0, 1
    while a > 0 and b > 0 do
        local low_a, low_b = a % 16, b % 16
        result = result + weight * AND[16 * low_a + low_b]
        weight = weight * 16
        a, b = (a - low_a) / 16, (b - low_b) / 16
    end
    return result
end

-- Return a variadic function that reduces its arguments with `operator`.
local function variadic(name, operator)
    return function(...)
        local result = to_uint32((...), 1, name)
        for arg_index = 2, select('#', ...) do
            result = operator(result, to_uint32((select(arg_index, ...)), arg_index, name))
        end
        return to_signed(result)
    end
end

-- Return a function that shifts its first argument by 0 to 31 bits.
local function shift_function(name, shift)
    return function(value, count)
        return to_signed(shift(to_uint32(value, 1, name), to_uint32(count, 2, name) % 32))
    end
end

local function shift_left(value, count)
    return (value * 2 ^ count) % MODULUS
end

local function shift_right(value, count)
    return floor(value / 2 ^ count)
end

local function rotate_left(value, count)
    return count == 0 and value or shift_left(value, count) + shift_right(value, 32 - count)
end

local bit = {
    band = variadic('band', band),
    bor = variadic('bor', function(a, b)
        return a + b - band(a, b)
    end),
    bxor = variadic('bxor', function(a, b)
        return a + b - 2 * band(a, b)
    end),
    lshift = shift_function('lshift', shift_left),
    rshift = shift_function('rshift', shift_right),
    arshift = shift_function('arshift', function(value, count)
        return floor(to_signed(value) / 2 ^ count) % MODULUS
    end),
    rol = shift_function('rol', rotate_left),
    ror = shift_function('ror', function(value, count)
        return rotate_left(value, (32 - count) % 32)
    end),
}

function bit.tobit(value)
    return to_signed(to_uint32(value, 1, 'tobit'))
end

function bit.bnot(value)
    return to_signed(MODULUS - 1 - to_uint32(value, 1, 'bnot'))
end

function bit.bswap(value)
    value = to_uint32(value, 1, 'bswap')
    local swapped = 0
    for _ = 1, 4 do
        swapped = swapped * 256 + value % 256
        value = floor(value / 256)
    end
    return to_signed(swapped)
end

-- A negative count selects uppercase digits.
function bit.tohex(value, ...)
    local digits = format('%08x', to_uint32(value, 1, 'tohex'))
    local count = select('#', ...) == 0 and 8 or to_signed(to_uint32((...), 2, 'tohex'))
    if count < 0 then
        digits, count = upper(digits), -count
    end
    return count == 0 and '' or sub(digits, -count)
end

return bit
