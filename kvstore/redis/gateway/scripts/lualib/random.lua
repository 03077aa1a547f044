-- `math.random` as Redis has it: the same numbers on every machine, if a script has set the seed.

local errors, state, default_seed = ...
local bad_argument, fail, to_number = errors.bad_argument, errors.fail, errors.to_number
local floor, select = math.floor, select

local MAX = 2 ^ 31 - 1
-- Each number follows from the one before: (FACTOR * number + 11) modulo 2^48. Both are kept in halves of 24 bits.
local FACTOR_HIGH, FACTOR_LOW = 0x5de, 0xece66d

-- The script's own numbers, once it has set a seed. Otherwise, scripts get what follows after the last script.
local private_high, private_low
local high, low

-- Return the two halves of the first number.
local function initial_state(seed)
    seed = seed % 2 ^ 32
    return floor(seed / 256), seed % 256 * 2 ^ 16 + 0x330e
end
high, low = initial_state(default_seed)

local function advance(old_high, old_low)
    local product = old_low * FACTOR_LOW + 11
    local carry = floor(product / 2 ^ 24)
    return (old_high * FACTOR_LOW + old_low * FACTOR_HIGH + carry) % 2 ^ 24, product % 2 ^ 24
end

-- Return a number in [0, 1).
local function next_float()
    local value
    if private_high then
        private_high, private_low = advance(private_high, private_low)
        value = private_high * 2 ^ 7 + floor(private_low / 2 ^ 17)
    else
        high, low = advance(high, low)
        value = high * 2 ^ 7 + floor(low / 2 ^ 17)
    end
    return value % MAX / MAX
end

-- Return an argument as a C function gets it: a whole number of 32 bits.
local function to_int32(value, arg_index, name)
    value = to_number(value, arg_index, name)
    value = (value < 0 and -floor(-value) or floor(value)) % 2 ^ 32
    return value >= 2 ^ 31 and value - 2 ^ 32 or value
end

local function random(...)
    local count = select('#', ...)
    local fraction = next_float()
    if count == 0 then
        return fraction
    elseif count > 2 then
        fail('wrong number of arguments')
    end
    local from, to = ...
    if count == 1 then
        from, to = 1, to_int32(from, 1, 'random')
    else
        from, to = to_int32(from, 1, 'random'), to_int32(to, 2, 'random')
    end
    if from > to then
        bad_argument(count, 'random', 'interval is empty')
    end
    return floor(fraction * (to - from + 1)) + from
end

local function randomseed(seed)
    private_high, private_low = initial_state(to_int32(seed, 1, 'randomseed'))
    state[#state + 1] = function()
        private_high = nil
    end
end

return {random = random, randomseed = randomseed}
