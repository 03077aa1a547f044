-- A Redis-compatible `math.random`, which yields the same sequence on every machine for a given seed.

local errors, state, default_seed = ...
local bad_argument, fail, to_number = errors.bad_argument, errors.fail, errors.to_number
local floor, select = math.floor, select

local MAX = 2 ^ 31 - 1
-- A linear congruential generator: state = (FACTOR * state + 11) mod 2^48. Both numbers are split into 24-bit halves.
local FACTOR_HIGH, FACTOR_LOW = 0x5de, 0xece66d

-- A script that sets a seed gets a private state. All other scripts continue the shared sequence.
local private_high, private_low
local high, low

-- Return the two halves of the initial state.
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

-- Coerce an argument to a signed 32-bit integer, as a C function would.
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
