-- Errors of the functions that scripts call. In Redis these functions are written in C, and their errors name the line
-- of the script. Here they are written in Lua, so each error has to look for that line.

local error, find, getinfo, match, sub = error, string.find, debug.getinfo, string.match, string.sub
local tonumber, tostring, type = tonumber, tostring, type

-- The name of all code in this folder, as Lua writes it in errors.
local OURS = '[redis]'
local OWN_PLACE = '^%[redis%]:%d+: '

-- Return what Lua knows about the innermost function that is not ours. `level` is where to begin, seen from the caller.
local function user_frame(level)
    level = level + 1
    local frame = getinfo(level, 'Sl')
    while frame and (frame.short_src == OURS or frame.what == 'tail') do
        level = level + 1
        frame = getinfo(level, 'Sl')
    end
    return frame
end

-- Return the beginning of an error that was raised there, such as `user_script:1: `.
local function place_of(frame)
    return frame and frame.currentline > 0 and frame.short_src .. ':' .. frame.currentline .. ': ' or ''
end

local errors = {}

-- Raise an error that names the line of the script.
function errors.fail(text)
    error(place_of(user_frame(1)) .. text, 0)
end

-- Raise the error for an argument that a function does not take.
function errors.bad_argument(number, name, problem)
    errors.fail('bad argument #' .. number .. " to '" .. name .. "' (" .. problem .. ')')
end

-- Raise the error for an argument of the wrong type. `missing` is what an argument that is not there counts as.
local function expected(wanted, value, number, name, missing)
    local given = value == nil and (missing or 'no value') or type(value)
    errors.bad_argument(number, name, wanted .. ' expected, got ' .. given)
end

-- Return an argument as a string. Like the functions in C, this takes numbers as well.
function errors.text(value, number, name, missing)
    if type(value) == 'number' then
        return tostring(value)
    elseif type(value) ~= 'string' then
        expected('string', value, number, name, missing)
    end
    return value
end

-- Return an argument as a number. A string may hold one.
function errors.number(value, number, name, missing)
    return tonumber(value) or expected('number', value, number, name, missing)
end

-- Return an error with `place` instead of the line in this folder where a function in C has raised it.
local function repair(err, place)
    if type(err) == 'string' and sub(err, 1, #OURS) == OURS and find(err, OWN_PLACE) then
        return place .. match(err, OWN_PLACE .. '(.*)')
    end
    return err
end
errors.repair = repair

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
        text = 'ERR ' .. tostring(repair(err, place_of(frame)))
    end
    return {text = tostring(text), source = frame and frame.source, line = frame and frame.currentline}
end

return errors
