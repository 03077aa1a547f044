-- Enforcement of the script time limit, including inside coroutines.

local errors, should_abort = ...
local bad_argument, fail, relocate = errors.bad_argument, errors.fail, errors.relocate
local clock, create, resume, sethook = os.clock, coroutine.create, coroutine.resume, debug.sethook
local error, type = error, type

-- The hook checks the clock every few thousand instructions. It calls into Python less often, as that is slower.
local HOOK_INTERVAL = 5000
local POLL_INTERVAL_S = 0.01

local is_aborted, polled_at = false, 0

local function stop()
    error('the script timed out', 0)
end

local function check()
    if not is_aborted then
        local now = clock()
        if now - polled_at < POLL_INTERVAL_S then
            return
        end
        polled_at = now
        is_aborted = should_abort()
    end
    if is_aborted then
        sethook(check, '', 1) -- raise again on every instruction, so that pcall cannot suppress the error
        stop()
    end
end
sethook(check, '', HOOK_INTERVAL)

-- Each coroutine has its own instruction counter, so none may be created or resumed after a timeout.
local coroutines = {running = coroutine.running, status = coroutine.status, yield = coroutine.yield}

local function create_with_hook(body, name)
    if type(body) ~= 'function' then
        bad_argument(1, name, 'Lua function expected')
    elseif is_aborted then
        stop()
    end
    local co = create(body)
    -- Lua never frees hook entries, so each coroutine leaks a few bytes. The runtime is replaced if they fill half of
    -- its memory.
    sethook(co, check, '', HOOK_INTERVAL)
    return co
end

function coroutines.create(body)
    return create_with_hook(body, 'create')
end

function coroutines.resume(...)
    if is_aborted then
        stop()
    end
    return resume(...)
end

local function unwrap_result(ok, ...)
    if ok then
        return ...
    end
    local err = ...
    if type(err) == 'string' then
        fail(relocate(err, ''))
    end
    error(err, 0)
end

function coroutines.wrap(body)
    local co = create_with_hook(body, 'wrap')
    return function(...)
        return unwrap_result(coroutines.resume(co, ...))
    end
end

return coroutines
