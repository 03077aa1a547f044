-- The `redis` library: commands, replies and settings.
--
-- `execute(name, ...)` runs a command and returns up to four values: the reply; an error message, or false if the
-- script must abort; a status message; and true if memory is low. It accepts only strings, because passing a table
-- would make Lua allocate at a point where it must not fail.

local state, execute, restore_memory_limit, is_command, digest, write_log, set_protocol = ...
local floor, format, gsub, match = math.floor, string.format, string.gsub, string.match
local error, select, tonumber, tostring, type, unpack = error, select, tonumber, tostring, type, unpack

local VERSION, VERSION_NUMBER = '7.0.15', 0x7000f
local BAD_ARGUMENT_TYPE = 'ERR Lua redis lib command arguments must be strings or integers'
local NO_ARGUMENTS = 'ERR Please specify at least one argument for this redis lib call'

-- Raise an error as Redis's built-in functions do. The script's line number is added if it goes uncaught.
local function raise(text)
    error({err = text}, 0)
end

-- Return a command's arguments as strings, or nil and an error message.
local function to_strings(count, ...)
    if count == 0 then
        return nil, NO_ARGUMENTS
    end
    local args = {...}
    for i = 1, count do
        local value = args[i]
        local kind = type(value)
        if kind == 'number' then
            args[i] = format('%.17g', value)
        elseif kind ~= 'string' then
            return nil, BAD_ARGUMENT_TYPE
        end
    end
    return args
end

-- Return a command's reply, or nil and an error message.
local function run(...)
    local count = select('#', ...)
    local a, b, c, d = ...
    local reply, err, status, is_memory_low
    if count > 0 and count < 5 and type(a) == 'string' and (count < 2 or type(b) == 'string')
        and (count < 3 or type(c) == 'string') and (count < 4 or type(d) == 'string') then
        reply, err, status, is_memory_low = execute(...)
    else
        local args, arg_error = to_strings(count, ...)
        if not args then
            return nil, arg_error
        end
        reply, err, status, is_memory_low = execute(unpack(args, 1, count))
    end
    if is_memory_low then
        restore_memory_limit()
    end
    if reply ~= nil then
        return reply
    elseif err == false then
        error('the script was aborted', 0)
    elseif status then
        return {ok = status}
    end
    return nil, err
end

local redis = {
    REDIS_VERSION = VERSION,
    REDIS_VERSION_NUM = VERSION_NUMBER,
    LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
    REPL_NONE = 0, REPL_AOF = 1, REPL_SLAVE = 2, REPL_REPLICA = 2, REPL_ALL = 3,
}

function redis.call(...)
    local reply, err = run(...)
    if err then
        error({err = err, ignore_error_stats_update = true}, 0)
    end
    return reply
end

function redis.pcall(...)
    local reply, err = run(...)
    return err and {err = err, ignore_error_stats_update = true} or reply
end

-- --- replies --------------------------------------------------------------------------------------------------------

-- Return an error reply. Its message starts with a code, which defaults to `ERR`.
function redis.error_reply(...)
    local text = ...
    if select('#', ...) ~= 1 or type(text) ~= 'string' then
        return {err = 'ERR wrong number or type of arguments'}
    end
    text = match(text, '^-?(%Z*)')
    local code, message = match(text, '^([^ ]*) (.*)')
    message = gsub(gsub(message or text, '^[\r\n]+', ''), '[\r\n]+$', '')
    return {err = (code or 'ERR') .. ' ' .. message}
end

function redis.status_reply(...)
    local text = ...
    if select('#', ...) ~= 1 or type(text) ~= 'string' then
        return {err = 'ERR wrong number or type of arguments'}
    end
    return {ok = text}
end

-- --- utilities ------------------------------------------------------------------------------------------------------

function redis.sha1hex(...)
    local text = ...
    if select('#', ...) ~= 1 then
        raise('ERR wrong number of arguments')
    end
    return digest((type(text) == 'string' or type(text) == 'number') and tostring(text) or '')
        or error('not enough memory', 0)
end

function redis.log(...)
    local level = tonumber((...))
    if select('#', ...) < 2 then
        raise('ERR redis.log() requires two arguments or more.')
    elseif not level then
        raise('ERR First argument must be a number (log level).')
    elseif level <= -1 or level >= 4 then
        raise('ERR Invalid debug level.')
    end
    local text = ''
    for i = 2, select('#', ...) do
        local part = (select(i, ...))
        if type(part) == 'string' or type(part) == 'number' then
            text = text .. (i > 2 and ' ' or '') .. part
        end
    end
    write_log(floor(level), text)
end

function redis.acl_check_cmd(...)
    local args, arg_error = to_strings(select('#', ...), ...)
    if not args then
        raise(arg_error)
    elseif not is_command(args[1]) then
        raise('ERR Invalid command passed to redis.acl_check_cmd()')
    end
    return true -- permissions are enforced by the store
end

function redis.setresp(...)
    local protocol = floor(tonumber((...)) or 0)
    if select('#', ...) ~= 1 then
        raise('ERR redis.setresp() requires one argument.')
    elseif protocol ~= 2 and protocol ~= 3 then
        raise('ERR RESP version must be 2 or 3.')
    end
    set_protocol(protocol)
    state.protocol = protocol
    state[#state + 1] = function()
        state.protocol = 2
    end
end

-- --- no-ops for compatibility ---------------------------------------------------------------------------------------

function redis.replicate_commands()
    return true
end

function redis.set_repl(...)
    local flags = tonumber((...)) or 0
    if select('#', ...) ~= 1 then
        raise('ERR redis.set_repl() requires two arguments.')
    elseif flags <= -1 or flags >= 4 then
        raise('ERR Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.')
    end
end

function redis.breakpoint()
    return false
end

function redis.debug() end

return redis
