-- The end of a script's time.

local errors, is_over = ...
local bad_argument, fail, repair = errors.bad_argument, errors.fail, errors.repair
local clock, create, resume, sethook = os.clock, coroutine.create, coroutine.resume, debug.sethook
local error, type = error, type

-- After this number of instructions, Lua looks at the clock. It asks Python only once in a while, because Python may be busy.
local INSTRUCTIONS = 5000
local ASKED_EVERY_S = 0.01

local is_stopped, asked_at = false, 0

local function stop()
    error('the time of the script is over', 0)
end

local function check()
    if not is_stopped then
        local now = clock()
        if now - asked_at < ASKED_EVERY_S then
            return
        end
        asked_at = now
        is_stopped = is_over()
    end
    if is_stopped then
        sethook(check, '', 1) -- the next instruction raises it again. So the script cannot catch it for good
        stop()
    end
end
sethook(check, '', INSTRUCTIONS)

-- Each coroutine counts its own instructions. So after the end, none of them may begin or go on.
local coroutines = {running = coroutine.running, status = coroutine.status, yield = coroutine.yield}

local function created(body, name)
    if type(body) ~= 'function' then
        bad_argument(1, name, 'Lua function expected')
    elseif is_stopped then
        stop()
    end
    local made = create(body)
    -- Lua never forgets this, so each coroutine leaves some bytes. When they fill half the memory, Lua begins anew.
    sethook(made, check, '', INSTRUCTIONS)
    return made
end

function coroutines.create(body)
    return created(body, 'create')
end

function coroutines.resume(...)
    if is_stopped then
        stop()
    end
    return resume(...)
end

local function resumed(is_done, ...)
    if is_done then
        return ...
    end
    local err = ...
    if type(err) == 'string' then
        fail(repair(err, ''))
    end
    error(err, 0)
end

function coroutines.wrap(body)
    local made = created(body, 'wrap')
    return function(...)
        return resumed(coroutines.resume(made, ...))
    end
end

return coroutines
