-- `math.random` as Redis has it: the same numbers on every machine, if a script has set the seed.

local errors, state, first_seed = ...
local bad_argument, fail, number = errors.bad_argument, errors.fail, errors.number
local floor, select = math.floor, select

local MAX = 2 ^ 31 - 1
-- Each number follows from the one before: (FACTOR * number + 11) modulo 2^48. Both are kept in halves of 24 bits.
local FACTOR_HIGH, FACTOR_LOW = 0x5de, 0xece66d

-- The script's own numbers, once it has set a seed. Otherwise, scripts get what follows after the last script.
local own_high, own_low
local high, low

-- Return the two halves of the first number.
local function seeded(seed)
    seed = seed % 2 ^ 32
    return floor(seed / 256), seed % 256 * 2 ^ 16 + 0x330e
end
high, low = seeded(first_seed)

local function follow(from_high, from_low)
    local product = from_low * FACTOR_LOW + 11
    local carry = floor(product / 2 ^ 24)
    return (from_high * FACTOR_LOW + from_low * FACTOR_HIGH + carry) % 2 ^ 24, product % 2 ^ 24
end

-- Return a number in [0, 1).
local function chance()
    local from
    if own_high then
        own_high, own_low = follow(own_high, own_low)
        from = own_high * 2 ^ 7 + floor(own_low / 2 ^ 17)
    else
        high, low = follow(high, low)
        from = high * 2 ^ 7 + floor(low / 2 ^ 17)
    end
    return from % MAX / MAX
end

-- Return an argument as a C function gets it: a whole number of 32 bits.
local function integer(value, place, name)
    value = number(value, place, name)
    value = (value < 0 and -floor(-value) or floor(value)) % 2 ^ 32
    return value >= 2 ^ 31 and value - 2 ^ 32 or value
end

local function random(...)
    local count = select('#', ...)
    local found = chance()
    if count == 0 then
        return found
    elseif count > 2 then
        fail('wrong number of arguments')
    end
    local from, to = ...
    if count == 1 then
        from, to = 1, integer(from, 1, 'random')
    else
        from, to = integer(from, 1, 'random'), integer(to, 2, 'random')
    end
    if from > to then
        bad_argument(count, 'random', 'interval is empty')
    end
    return floor(found * (to - from + 1)) + from
end

local function randomseed(seed)
    own_high, own_low = seeded(integer(seed, 1, 'randomseed'))
    state[#state + 1] = function()
        own_high = nil
    end
end

return {random = random, randomseed = randomseed}
