-- Function libraries: `redis.register_function`, and the globals that a library sees.
--
-- A library's code is rerun before every function call, so no state carries over between calls. The previous call may
-- have used another access key, or may never have committed.

local read_only, environment, known_flags = ...
local find, lower = string.find, string.lower
local error, ipairs, next, select, setfenv, type = error, ipairs, next, select, setfenv, type

local REGISTER = 'redis.register_function'
local registered -- functions by index and by name; nil except while a library is loading

local function ensure(condition, message)
    if not condition then
        error({err = 'ERR ' .. message}, 0)
    end
    return condition
end

local function check_string(value, message)
    ensure(type(value) == 'string' or type(value) == 'number', message)
    return value .. ''
end

-- Validate a table of named arguments and return the function's definition.
local function parse_definition(options)
    ensure(type(options) == 'table', 'calling ' .. REGISTER
        .. ' with a single argument is only applicable to Lua table (representing named arguments).')
    local definition = {flags = {}}
    for key, value in next, options do
        local name = lower(check_string(key, 'named argument key given to ' .. REGISTER .. ' is not a string'))
        if name == 'function_name' or name == 'description' then
            definition[name] = check_string(value, name .. ' argument given to ' .. REGISTER .. ' must be a string')
        elseif name == 'callback' then
            ensure(type(value) == 'function', 'callback argument given to ' .. REGISTER .. ' must be a function')
            definition.callback = value
        else
            ensure(name == 'flags', 'unknown argument given to ' .. REGISTER)
            ensure(type(value) == 'table',
                'flags argument to ' .. REGISTER .. ' must be a table representing function flags')
            for i, flag in ipairs(value) do
                definition.flags[i] = ensure(type(flag) == 'string' and known_flags[lower(flag)], 'unknown flag given')
            end
        end
    end
    ensure(definition.function_name, REGISTER .. ' must get a function name argument')
    ensure(definition.callback, REGISTER .. ' must get a callback argument')
    return definition
end

local redis = {}
for name in ('log LOG_DEBUG LOG_VERBOSE LOG_NOTICE LOG_WARNING REDIS_VERSION REDIS_VERSION_NUM'):gmatch('%S+') do
    redis[name] = environment.redis[name]
end

function redis.register_function(...)
    local count, options, callback = select('#', ...), ...
    ensure(registered, REGISTER .. ' can only be called on FUNCTION LOAD command')
    ensure(count == 1 or count == 2, 'wrong number of arguments to ' .. REGISTER)
    if count == 2 then
        options = {function_name = check_string(options, 'first argument to ' .. REGISTER .. ' must be a string')}
        options.callback = callback
        ensure(type(callback) == 'function', 'second argument to ' .. REGISTER .. ' must be a function')
    end
    local definition = parse_definition(options)
    local name = definition.function_name
    ensure(find(name, '^[A-Za-z0-9_]+$'),
        'Library names can only contain letters, numbers, or underscores(_) and must be at least one character long')
    ensure(not registered[lower(name)], 'Function already exists in the library')
    registered[#registered + 1] = {name, definition.description or false, definition.flags}
    registered[lower(name)] = definition.callback
end

local strict_metatable = getmetatable(environment)
local load_environment = setmetatable({redis = read_only(setmetatable(redis, strict_metatable))}, strict_metatable)
local globals_metatable = {}
local globals = read_only(setmetatable({}, globals_metatable))

-- Return a script that loads a compiled library and calls the function named by its last argument. Without arguments,
-- the script returns the name, description and flags of every function.
return function(library)
    setfenv(library, globals)
    return function()
        local keys, args, functions = environment.KEYS, environment.ARGV, {}
        environment.KEYS, environment.ARGV = nil, nil
        registered, globals_metatable.__index = functions, load_environment
        library()
        registered, globals_metatable.__index = nil, environment
        local name = args[#args]
        if not name then
            return functions
        end
        args[#args] = nil
        return ensure(functions[lower(name)], 'Function not found')(keys, args)
    end
end
