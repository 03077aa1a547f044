-- Libraries of functions: `redis.register_function`, and the global variables that a library sees.
--
-- The code of a library runs again before each call of a function. So its variables keep nothing from one call to the
-- next. The earlier call may have had another access key, or may not have taken effect.

local protected, visible, known_flags = ...
local find, lower = string.find, string.lower
local error, ipairs, next, select, setfenv, type = error, ipairs, next, select, setfenv, type

local REGISTER = 'redis.register_function'
local registered -- the functions so far, in order and by name. It is nil unless a library loads

local function need(condition, text)
    if not condition then
        error({err = 'ERR ' .. text}, 0)
    end
    return condition
end

local function as_text(value, problem)
    need(type(value) == 'string' or type(value) == 'number', problem)
    return value .. ''
end

-- Return the function that a table of named arguments describes.
local function from_table(given)
    need(type(given) == 'table', 'calling ' .. REGISTER
        .. ' with a single argument is only applicable to Lua table (representing named arguments).')
    local found = {flags = {}}
    for key, value in next, given do
        local name = lower(as_text(key, 'named argument key given to ' .. REGISTER .. ' is not a string'))
        if name == 'function_name' or name == 'description' then
            found[name] = as_text(value, name .. ' argument given to ' .. REGISTER .. ' must be a string')
        elseif name == 'callback' then
            need(type(value) == 'function', 'callback argument given to ' .. REGISTER .. ' must be a function')
            found.callback = value
        else
            need(name == 'flags', 'unknown argument given to ' .. REGISTER)
            need(type(value) == 'table',
                'flags argument to ' .. REGISTER .. ' must be a table representing function flags')
            for place, flag in ipairs(value) do
                found.flags[place] = need(type(flag) == 'string' and known_flags[lower(flag)], 'unknown flag given')
            end
        end
    end
    need(found.function_name, REGISTER .. ' must get a function name argument')
    need(found.callback, REGISTER .. ' must get a callback argument')
    return found
end

local redis = {}
for name in ('log LOG_DEBUG LOG_VERBOSE LOG_NOTICE LOG_WARNING REDIS_VERSION REDIS_VERSION_NUM'):gmatch('%S+') do
    redis[name] = visible.redis[name]
end

function redis.register_function(...)
    local count, given, callback = select('#', ...), ...
    need(registered, REGISTER .. ' can only be called on FUNCTION LOAD command')
    need(count == 1 or count == 2, 'wrong number of arguments to ' .. REGISTER)
    if count == 2 then
        given = {function_name = as_text(given, 'first argument to ' .. REGISTER .. ' must be a string')}
        given.callback = callback
        need(type(callback) == 'function', 'second argument to ' .. REGISTER .. ' must be a function')
    end
    local found = from_table(given)
    local name = found.function_name
    need(find(name, '^[A-Za-z0-9_]+$'),
        'Library names can only contain letters, numbers, or underscores(_) and must be at least one character long')
    need(not registered[lower(name)], 'Function already exists in the library')
    registered[#registered + 1] = {name, found.description or false, found.flags}
    registered[lower(name)] = found.callback
end

local refuses_unknown = getmetatable(visible)
local while_loading = setmetatable({redis = protected(setmetatable(redis, refuses_unknown))}, refuses_unknown)
local shown = {}
local globals = protected(setmetatable({}, shown))

-- Return a script that loads a compiled library, and calls the function that its last argument names. Without
-- arguments, the script returns the name, the description and the flags of each function.
return function(library)
    setfenv(library, globals)
    return function()
        local keys, args, found = visible.KEYS, visible.ARGV, {}
        visible.KEYS, visible.ARGV = nil, nil
        registered, shown.__index = found, while_loading
        library()
        registered, shown.__index = nil, visible
        local name = args[#args]
        if not name then
            return found
        end
        args[#args] = nil
        return need(found[lower(name)], 'Function not found')(keys, args)
    end
end
