-- The library `cjson`: values as JSON.

local errors, state = ...
local byte, char, concat, find, floor, format, gsub, lower, match, sub = string.byte, string.char, table.concat,
    string.find, math.floor, string.format, string.gsub, string.lower, string.match, string.sub
local bad_argument, fail, to_number, to_text = errors.bad_argument, errors.fail, errors.number, errors.text
local next, select, tonumber, type = next, select, tonumber, type

local INTEGER_MAX = 2 ^ 31 - 1
local INFINITY = 1 / 0
local DEPTH_MAX = 4000 -- whatever a script sets: the stack has no room for much more

-- JSON's null. In Redis it is a null pointer, and looks like this.
local null = newproxy(true)
getmetatable(null).__tostring = function()
    return 'userdata: (nil)'
end
getmetatable(null).__metatable = false

-- What a script can set, for itself.
local DEFAULTS = {
    decode_invalid_numbers = true, -- nan, inf, hexadecimal numbers and those that begin with 0
    decode_max_depth = 1000,
    encode_invalid_numbers = false, -- true: nan and inf as they are. 'null': null instead of them
    encode_keep_buffer = true, -- changes nothing here
    encode_max_depth = 1000,
    encode_number_precision = 14,
    -- An array whose last index is above `safe`, and above `ratio` times its count, is an object if `convert` is true.
    -- Otherwise it is an error.
    sparse_convert = false,
    sparse_ratio = 2,
    sparse_safe = 10,
}

-- --- writing --------------------------------------------------------------------------------------------------------

local ESCAPED = '[%c"/\\\127]'
local ESCAPES = {['"'] = '\\"', ['/'] = '\\/', ['\\'] = '\\\\', ['\127'] = '\\u007f'}
for code = 0, 31 do
    ESCAPES[char(code)] = format('\\u%04x', code)
end
ESCAPES['\b'], ESCAPES['\t'], ESCAPES['\n'], ESCAPES['\f'], ESCAPES['\r'] = '\\b', '\\t', '\\n', '\\f', '\\r'

local function cannot_encode(value, reason)
    fail('Cannot serialise ' .. type(value) .. ': ' .. reason)
end

local function encode_text(text)
    return '"' .. (find(text, ESCAPED) and gsub(text, ESCAPED, ESCAPES) or text) .. '"'
end

local function encode_number(settings, number)
    if number ~= number or number == INFINITY or number == -INFINITY then
        local allowed = settings.encode_invalid_numbers
        if not allowed then
            cannot_encode(number, 'must not be NaN or Inf')
        elseif allowed == 'null' then
            return 'null'
        elseif number ~= number then
            return 'nan'
        end
    end
    return format('%.' .. settings.encode_number_precision .. 'g', number)
end

-- Return the last index of an array, or 0 if the table has to be an object.
local function last_index(settings, list)
    local last, count = 0, 0
    for key in next, list do
        if type(key) ~= 'number' or key < 1 or key % 1 ~= 0 then
            return 0
        end
        last = key > last and key or last
        count = count + 1
    end
    local ratio = settings.sparse_ratio
    if ratio > 0 and last > count * ratio and last > settings.sparse_safe then
        if not settings.sparse_convert then
            cannot_encode(list, 'excessively sparse array')
        end
        return 0
    end
    return last
end

-- Add the parts of a value to `parts`, and return how many there are then. `names` has the names of members that were
-- written before.
local function encode(settings, value, depth, parts, count, names)
    local kind = type(value)
    count = count + 1
    if kind == 'string' then
        parts[count] = encode_text(value)
    elseif kind == 'number' then
        parts[count] = encode_number(settings, value)
    elseif kind == 'boolean' then
        parts[count] = value and 'true' or 'false'
    elseif value == nil or value == null then
        parts[count] = 'null'
    elseif kind ~= 'table' then
        cannot_encode(value, 'type not supported')
    elseif depth >= settings.encode_max_depth or depth >= DEPTH_MAX then
        fail('Cannot serialise, excessive nesting (' .. depth + 1 .. ')')
    else
        local last = last_index(settings, value)
        parts[count] = last > 0 and '[' or '{'
        local before = count
        if last > 0 then
            for index = 1, last do
                count = encode(settings, value[index], depth + 1, parts, count, names) + 1
                parts[count] = ','
            end
        else
            for key, member in next, value do
                local name = names[key]
                if not name then
                    if type(key) == 'string' then
                        name = encode_text(key) .. ':'
                    elseif type(key) == 'number' then
                        name = '"' .. encode_number(settings, key) .. '":'
                    else
                        cannot_encode(key, 'table key must be a number or string')
                    end
                    names[key] = name
                end
                parts[count + 1] = name
                count = encode(settings, member, depth + 1, parts, count + 1, names) + 1
                parts[count] = ','
            end
        end
        count = count == before and count + 1 or count -- the last comma goes
        parts[count] = last > 0 and ']' or '}'
    end
    return count
end

-- --- reading --------------------------------------------------------------------------------------------------------

local MARKS = {
    ['{'] = 'T_OBJ_BEGIN', ['}'] = 'T_OBJ_END', ['['] = 'T_ARR_BEGIN', [']'] = 'T_ARR_END', [':'] = 'T_COLON',
    [','] = 'T_COMMA', [''] = 'T_END',
}
local WORDS = {t = 'true', f = 'false', n = 'null'}
local UNESCAPES = {
    ['"'] = '"', ['\\'] = '\\', ['/'] = '/', b = '\b', f = '\f', n = '\n', r = '\r', t = '\t',
}
-- Numbers that only C reads, the longest form first. The text is in small letters.
local ODD_NUMBERS = {
    '^[+-]?0x%x+%.?%x*p[+-]?%d+', '^[+-]?0x%x+%.?%x*', '^[+-]?infinity', '^[+-]?inf', '^[+-]?nan',
    '^[+-]?%d+%.?%d*e[+-]?%d+', '^[+-]?%d+%.?%d*', '^[+-]%.%d+e[+-]?%d+', '^[+-]%.%d+',
}

-- Return the bytes of a character.
local function utf8(code)
    if code < 0x80 then
        return char(code)
    elseif code < 0x800 then
        return char(0xc0 + floor(code / 64), 0x80 + code % 64)
    elseif code < 0x10000 then
        return char(0xe0 + floor(code / 4096), 0x80 + floor(code / 64) % 64, 0x80 + code % 64)
    end
    return char(0xf0 + floor(code / 2 ^ 18), 0x80 + floor(code / 2 ^ 12) % 64, 0x80 + floor(code / 64) % 64,
        0x80 + code % 64)
end

local function unexpected(wanted, found, at)
    fail('Expected ' .. wanted .. ' but found ' .. found .. ' at character ' .. at)
end

-- Return the character for the escape `\u` at a place, and the place after it. Returns nil if it is not valid.
local function unicode_at(text, at)
    local code = tonumber(match(text, '^\\u(%x%x%x%x)', at) or '', 16)
    if not code or (code >= 0xdc00 and code < 0xe000) then
        return nil
    elseif code >= 0xd800 and code < 0xdc00 then -- the first half of a character
        local second = tonumber(match(text, '^\\u(%x%x%x%x)', at + 6) or '', 16)
        if not second or second < 0xdc00 or second >= 0xe000 then
            return nil
        end
        return utf8(0x10000 + (code - 0xd800) * 1024 + second - 0xdc00), at + 12
    end
    return utf8(code), at + 6
end

-- Return the string whose first quote is at `at`, and the place after it. `wanted` is for errors.
local function read_text(text, at, wanted)
    local from = at + 1
    local stop = find(text, '["\\]', from)
    if stop and byte(text, stop) == 34 then
        return sub(text, from, stop - 1), stop + 1
    end
    local parts = {}
    while true do
        if not stop then
            unexpected(wanted, 'unexpected end of string', #text + 1)
        end
        parts[#parts + 1] = sub(text, from, stop - 1)
        if byte(text, stop) == 34 then
            return concat(parts), stop + 1
        end
        local escape = sub(text, stop + 1, stop + 1)
        if escape == 'u' then
            parts[#parts + 1], from = unicode_at(text, stop)
            if not from then
                unexpected(wanted, 'invalid unicode escape code', stop)
            end
        else
            from = stop + 2
            parts[#parts + 1] = UNESCAPES[escape] or unexpected(wanted, 'invalid escape code', stop)
        end
        stop = find(text, '["\\]', from)
    end
end

-- Return the number at a place, and the place after it. Returns nil if there is none.
local function read_number(settings, text, at)
    if not settings.decode_invalid_numbers and (find(text, '^-?0[%dxX]', at) or find(text, '^-?[+iInN]', at)) then
        return nil
    end
    local _, last = find(text, '^-?%d+%.?%d*', at)
    if last and not find(text, '^[eExX]', last + 1) then
        return tonumber(sub(text, at, last)), last + 1
    end
    local rest = lower(sub(text, at, at + 400)) -- no double needs more digits
    for place = 1, #ODD_NUMBERS do
        local found = match(rest, ODD_NUMBERS[place])
        if found then
            return tonumber(found), at + #found
        end
    end
end

-- Raise the error for a token that is not expected at a place.
local function reject(settings, text, at, wanted)
    local letter = sub(text, at, at)
    local word = WORDS[letter]
    local found = MARKS[letter]
    if letter == '"' then
        read_text(text, at, wanted)
        found = 'T_STRING'
    elseif word and sub(text, at, at + #word - 1) == word then
        found = word == 'null' and 'T_NULL' or 'T_BOOLEAN'
    elseif not found and read_number(settings, text, at) then
        found = 'T_NUMBER'
    elseif find(letter, '[%d%-]') or (letter == '+' and settings.decode_invalid_numbers) then
        found = 'invalid number'
    end
    unexpected(wanted, found or 'invalid token', at)
end

-- Return the place of the next token. After the last one, that is the place after the text.
local function skip(text, at)
    return find(text, '[^ \t\r\n]', at) or #text + 1
end

-- Most strings and numbers are plain, and a comma or the end follows. One match then finds all of it: the value, the
-- mark that follows, and the place of the next token.
local PLAIN_TEXT = '^"([^"\\]*)"[ \t\r\n]*([%]},])[ \t\r\n]*()'
local PLAIN_NUMBER = '^(-?%d+%.?%d*)[ \t\r\n]*([%]},])[ \t\r\n]*()'
local PLAIN_NAME = '^"([^"\\]*)"[ \t\r\n]*:[ \t\r\n]*()'

local read_value

-- Return the value at a place, the mark after it, and the place of the next token. `stop` is the mark that may end the
-- list in which it stands, and `wanted` is for errors.
local function read_element(settings, text, at, depth, stop, wanted)
    local first = byte(text, at)
    local value, mark, after
    if first == 34 then
        value, mark, after = match(text, PLAIN_TEXT, at)
    elseif first and first < 58 and settings.decode_invalid_numbers then
        value, mark, after = match(text, PLAIN_NUMBER, at)
        value = tonumber(value)
    end
    if mark == ',' or mark == stop then
        return value, mark, after
    end
    value, at = read_value(settings, text, at, depth)
    at = skip(text, at)
    mark = sub(text, at, at)
    if mark ~= ',' and mark ~= stop then
        reject(settings, text, at, wanted)
    end
    return value, mark, skip(text, at + 1)
end

local function read_object(settings, text, at, depth)
    local found = {}
    at = skip(text, at)
    if byte(text, at) == 125 then
        return found, at + 1
    end
    local mark
    repeat
        local name, after = match(text, PLAIN_NAME, at)
        if not name then
            if byte(text, at) ~= 34 then
                reject(settings, text, at, 'object key string')
            end
            name, after = read_text(text, at, 'object key string')
            after = skip(text, after)
            if byte(text, after) ~= 58 then
                reject(settings, text, after, 'colon')
            end
            after = skip(text, after + 1)
        end
        found[name], mark, at = read_element(settings, text, after, depth, '}', 'comma or object end')
    until mark == '}'
    return found, at
end

local function read_array(settings, text, at, depth)
    local found, count, mark = {}, 0, nil
    at = skip(text, at)
    if byte(text, at) == 93 then
        return found, at + 1
    end
    repeat
        count = count + 1
        found[count], mark, at = read_element(settings, text, at, depth, ']', 'comma or array end')
    until mark == ']'
    return found, at
end

-- Return the value that begins at `at`, and the place after it.
function read_value(settings, text, at, depth)
    local first = byte(text, at)
    if first == 34 then
        return read_text(text, at, 'value')
    elseif first == 123 or first == 91 then
        if depth >= settings.decode_max_depth or depth >= DEPTH_MAX then
            fail('Found too many nested data structures (' .. depth + 1 .. ') at character ' .. at)
        end
        return (first == 123 and read_object or read_array)(settings, text, at + 1, depth + 1)
    elseif first == 116 and sub(text, at, at + 3) == 'true' then
        return true, at + 4
    elseif first == 102 and sub(text, at, at + 4) == 'false' then
        return false, at + 5
    elseif first == 110 and sub(text, at, at + 3) == 'null' then
        return null, at + 4
    end
    local number, after = read_number(settings, text, at)
    if not number then
        reject(settings, text, at, 'value')
    end
    return number, after
end

-- --- the library ----------------------------------------------------------------------------------------------------

-- Raise an error if a function got more arguments than it takes.
local function at_most(count, name, ...)
    if select('#', ...) > count then
        bad_argument(count + 1, name, 'found too many arguments')
    end
end

-- Return a new library, with settings of its own.
local function create()
    local settings = {}
    local function reset()
        for name, value in next, DEFAULTS do
            settings[name] = value
        end
    end
    reset()

    local function set(field, value)
        settings[field] = value
        state[#state + 1] = reset
    end

    local function set_integer(field, name, value, least, most)
        if value ~= nil then
            value = floor(to_number(value, 1, name))
            if value < least or value > most then
                bad_argument(1, name, 'expected integer between ' .. least .. ' and ' .. most)
            end
            set(field, value)
        end
        return settings[field]
    end

    local function set_option(field, name, value, has_null)
        if value ~= nil then
            if type(value) ~= 'boolean' then
                local option = to_text(value, 1, name)
                if option ~= 'on' and option ~= 'off' and (option ~= 'null' or not has_null) then
                    bad_argument(1, name, "invalid option '" .. option .. "'")
                end
                value = option == 'null' and option or option == 'on'
            end
            set(field, value)
        end
        return settings[field]
    end

    local cjson = {_NAME = 'cjson', _VERSION = '2.1.0', null = null}

    function cjson.encode(...)
        if select('#', ...) ~= 1 then
            bad_argument(1, 'encode', 'expected 1 argument')
        end
        local parts = {}
        encode(settings, (...), 0, parts, 0, {})
        return concat(parts)
    end

    function cjson.decode(...)
        if select('#', ...) ~= 1 then
            bad_argument(1, 'decode', 'expected 1 argument')
        end
        local text = to_text((...), 1, 'decode')
        local stop = find(text, '%z')
        if stop then
            if stop <= 2 and #text >= 2 then
                fail('JSON parser does not support UTF-16 or UTF-32')
            end
            text = sub(text, 1, stop - 1)
        end
        local value, at = read_value(settings, text, skip(text, 1), 0)
        at = skip(text, at)
        if at <= #text then
            reject(settings, text, at, 'the end')
        end
        return value
    end

    for name, most in next, {
        encode_max_depth = INTEGER_MAX, decode_max_depth = INTEGER_MAX, encode_number_precision = 14,
    } do
        cjson[name] = function(...)
            at_most(1, name, ...)
            return set_integer(name, name, (...), 1, most)
        end
    end
    for name, has_null in next, {
        encode_invalid_numbers = true, decode_invalid_numbers = false, encode_keep_buffer = false,
    } do
        cjson[name] = function(...)
            at_most(1, name, ...)
            return set_option(name, name, (...), has_null)
        end
    end
    function cjson.encode_sparse_array(...)
        local name = 'encode_sparse_array'
        at_most(3, name, ...)
        local convert, ratio, safe = ...
        return set_option('sparse_convert', name, convert), set_integer('sparse_ratio', name, ratio, 0, INTEGER_MAX),
            set_integer('sparse_safe', name, safe, 0, INTEGER_MAX)
    end
    function cjson.new()
        return create()
    end
    return cjson
end

return create()
