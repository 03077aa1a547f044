-- The library `bit`: operations on 32 bits.

local errors = ...
local floor, format, frexp, select, type = math.floor, string.format, math.frexp, select, type
local number, sub, upper = errors.number, string.sub, string.upper

local ALL = 2 ^ 32
-- A double between 2^52 and 2^53 has no digits after the point. So this addition rounds.
local ROUNDS = 2 ^ 52 + 2 ^ 51

-- Return the 32 bits of an argument, as a number from 0 on.
local function bits(value, place, name)
    if type(value) ~= 'number' then
        value = number(value, place, name)
    end
    value = value + ROUNDS
    if value >= 2 ^ 52 and value < 2 ^ 53 then
        return value % ALL
    elseif value ~= value or value == 1 / 0 or value == -1 / 0 then
        return 0
    end
    return (frexp(value < 0 and -value or value) * 2 ^ 53) % ALL -- the last bits of a double that is too large
end

-- Return bits as the signed number that scripts get.
local function signed(value)
    return value < 2 ^ 31 and value or value - ALL
end

-- AND[16 * a + b] is `a and b`, for numbers of four bits.
local AND = {}
for a = 0, 15 do
    for b = 0, 15 do
        local both = 0
        for _, bit in ipairs({1, 2, 4, 8}) do
            if a % (2 * bit) >= bit and b % (2 * bit) >= bit then
                both = both + bit
            end
        end
        AND[16 * a + b] = both
    end
end

-- Masks such as 255, and the number after each. To apply one of them is a division.
local MASKS = {}
for size = 0, 32 do
    MASKS[2 ^ size - 1] = 2 ^ size
end

local function both(a, b)
    if MASKS[b] then
        return a % MASKS[b]
    end
    local found, place = 0, 1
    while a > 0 and b > 0 do
        local low_a, low_b = a % 16, b % 16
        found = found + place * AND[16 * low_a + low_b]
        place = place * 16
        a, b = (a - low_a) / 16, (b - low_b) / 16
    end
    return found
end

-- Return a function of any number of arguments that joins them two by two.
local function joined(name, join)
    return function(...)
        local found = bits((...), 1, name)
        for place = 2, select('#', ...) do
            found = join(found, bits((select(place, ...)), place, name))
        end
        return signed(found)
    end
end

-- Return a function that moves the bits of its first argument, by 0 to 31 places.
local function shifted(name, shift)
    return function(value, count)
        return signed(shift(bits(value, 1, name), bits(count, 2, name) % 32))
    end
end

local function left(value, count)
    return (value * 2 ^ count) % ALL
end

local function right(value, count)
    return floor(value / 2 ^ count)
end

local function rotated(value, count)
    return count == 0 and value or left(value, count) + right(value, 32 - count)
end

local bit = {
    band = joined('band', both),
    bor = joined('bor', function(a, b)
        return a + b - both(a, b)
    end),
    bxor = joined('bxor', function(a, b)
        return a + b - 2 * both(a, b)
    end),
    lshift = shifted('lshift', left),
    rshift = shifted('rshift', right),
    arshift = shifted('arshift', function(value, count)
        return floor(signed(value) / 2 ^ count) % ALL
    end),
    rol = shifted('rol', rotated),
    ror = shifted('ror', function(value, count)
        return rotated(value, (32 - count) % 32)
    end),
}

function bit.tobit(value)
    return signed(bits(value, 1, 'tobit'))
end

function bit.bnot(value)
    return signed(ALL - 1 - bits(value, 1, 'bnot'))
end

function bit.bswap(value)
    value = bits(value, 1, 'bswap')
    local swapped = 0
    for _ = 1, 4 do
        swapped = swapped * 256 + value % 256
        value = floor(value / 256)
    end
    return signed(swapped)
end

-- A negative count asks for capital letters.
function bit.tohex(value, ...)
    local digits = format('%08x', bits(value, 1, 'tohex'))
    local count = select('#', ...) == 0 and 8 or signed(bits((...), 2, 'tohex'))
    if count < 0 then
        digits, count = upper(digits), -count
    end
    return count == 0 and '' or sub(digits, -count)
end

return bit
