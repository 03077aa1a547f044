-- Errors of the functions that scripts call. In Redis these functions are written in C, and their errors name the line
-- of the script. Here they are written in Lua, so each error has to look for that line.

local error, find, getinfo, match, sub = error, string.find, debug.getinfo, string.match, string.sub
local tonumber, tostring, type = tonumber, tostring, type

-- The name of all code in this folder, as Lua writes it in errors.
local CHUNK_NAME = '[redis]'
local INTERNAL_LOCATION = '^%[redis%]:%d+: '

-- Return what Lua knows about the innermost function that is not ours. `level` is where to begin, seen from the caller.
local function user_frame(level)
    level = level + 1
    local frame = getinfo(level, 'Sl')
    while frame and (frame.short_src == CHUNK_NAME or frame.what == 'tail') do
        level = level + 1
        frame = getinfo(level, 'Sl')
    end
    return frame
end

-- Return the beginning of an error that was raised there, such as `user_script:1: `.
local function format_location(frame)
    return frame and frame.currentline > 0 and frame.short_src .. ':' .. frame.currentline .. ': ' or ''
end

local errors = {}

-- Raise an error that names the line of the script.
function errors.fail(text)
    error(format_location(user_frame(1)) .. text, 0)
end

-- Raise the error for an argument that a function does not take.
function errors.bad_argument(arg_index, name, problem)
    errors.fail('bad argument #' .. arg_index .. " to '" .. name .. "' (" .. problem .. ')')
end

-- Raise the error for an argument of the wrong type. `missing` is what an argument that is not there counts as.
local function type_error(expected, value, arg_index, name, missing)
    local actual = value == nil and (missing or 'no value') or type(value)
    errors.bad_argument(arg_index, name, expected .. ' expected, got ' .. actual)
end

-- Return an argument as a string. Like the functions in C, this takes numbers as well.
function errors.to_string(value, arg_index, name, missing)
    if type(value) == 'number' then
        return tostring(value)
    elseif type(value) ~= 'string' then
        type_error('string', value, arg_index, name, missing)
    end
    return value
end

-- Return an argument as a number. A string may hold one.
function errors.to_number(value, arg_index, name, missing)
    return tonumber(value) or type_error('number', value, arg_index, name, missing)
end

-- Return an error with `place` instead of the line in this folder where a function in C has raised it.
local function relocate(err, location)
    if type(err) == 'string' and sub(err, 1, #CHUNK_NAME) == CHUNK_NAME and find(err, INTERNAL_LOCATION) then
        return location .. match(err, INTERNAL_LOCATION .. '(.*)')
    end
    return err
end
errors.relocate = relocate

-- Return the text of an error that ends the script, and the source and line where it was raised. `xpcall` calls this.
function errors.describe(err)
    local level = 2
    if getinfo(level, 'S').what == 'C' then -- `error` or another function in C. The line is that of its caller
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
