-- Error reporting for library functions. Redis implements them in C, so their errors cite the calling line of the
-- script. Here they are written in Lua, and must walk the stack to find that line.

local error, find, getinfo, match, sub = error, string.find, debug.getinfo, string.match, string.sub
local tonumber, tostring, type = tonumber, tostring, type

-- The chunk name of all code in this directory, as it appears in error messages.
local CHUNK_NAME = '[redis]'
local INTERNAL_LOCATION = '^%[redis%]:%d+: '

-- Return debug information for the innermost frame outside this library, starting at `level` relative to the caller.
local function user_frame(level)
    level = level + 1
    local frame = getinfo(level, 'Sl')
    while frame and (frame.short_src == CHUNK_NAME or frame.what == 'tail') do
        level = level + 1
        frame = getinfo(level, 'Sl')
    end
    return frame
end

-- Return a frame's error prefix, such as `user_script:1: `.
local function format_location(frame)
    return frame and frame.currentline > 0 and frame.short_src .. ':' .. frame.currentline .. ': ' or ''
end

local errors = {}

-- Raise an error attributed to the calling line of the script.
function errors.fail(text)
    error(format_location(user_frame(1)) .. text, 0)
end

-- Raise Lua's standard "bad argument" error.
function errors.bad_argument(arg_index, name, problem)
    errors.fail('bad argument #' .. arg_index .. " to '" .. name .. "' (" .. problem .. ')')
end

-- Raise an error for an argument of the wrong type. `missing` is the type name to report for nil.
local function type_error(expected, value, arg_index, name, missing)
    local actual = value == nil and (missing or 'no value') or type(value)
    errors.bad_argument(arg_index, name, expected .. ' expected, got ' .. actual)
end

-- Coerce an argument to a string. As in Lua's C functions, numbers are accepted.
function errors.to_string(value, arg_index, name, missing)
    if type(value) == 'number' then
        return tostring(value)
    elseif type(value) ~= 'string' then
        type_error('string', value, arg_index, name, missing)
    end
    return value
end

-- Coerce an argument to a number. Numeric strings are accepted.
function errors.to_number(value, arg_index, name, missing)
    return tonumber(value) or type_error('number', value, arg_index, name, missing)
end

-- If an error message starts with a location inside this library, replace it with `location`.
local function relocate(err, location)
    if type(err) == 'string' and sub(err, 1, #CHUNK_NAME) == CHUNK_NAME and find(err, INTERNAL_LOCATION) then
        return location .. match(err, INTERNAL_LOCATION .. '(.*)')
    end
    return err
end
errors.relocate = relocate

-- The `xpcall` handler for scripts. Return the message, source and line of an uncaught error.
function errors.describe(err)
    local level = 2
    if getinfo(level, 'S').what == 'C' then -- raised by `error` or another C function, so use its caller's line
        level = 3
    end
    local frame = user_frame(level)
    local text
    if type(err) == 'table' then
        text = err.err
        if type(text) ~= 'string' and type(text) ~= 'number' then
            text = 'ERR the script raised a table without err'
        end
    else
        text = 'ERR ' .. tostring(relocate(err, format_location(frame)))
    end
    return {text = tostring(text), source = frame and frame.source, line = frame and frame.currentline}
end

return errors
