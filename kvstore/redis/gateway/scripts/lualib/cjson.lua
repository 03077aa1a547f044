-- The `cjson` library: JSON encoding and decoding.

local errors, state = ...
local byte, char, concat, find, floor, format, gsub, lower, match, sub = string.byte, string.char, table.concat,
    string.find, math.floor, string.format, string.gsub, string.lower, string.match, string.sub
local bad_argument, fail, to_number, to_string = errors.bad_argument, errors.fail, errors.to_number, errors.to_string
local next, select, tonumber, type = next, select, tonumber, type

local INTEGER_MAX = 2 ^ 31 - 1
local INFINITY = 1 / 0
local DEPTH_MAX = 4000 -- hard limit, regardless of settings, to avoid a stack overflow

-- JSON null, which prints like the null pointer that Redis uses.
local null = newproxy(true)
getmetatable(null).__tostring = function()
    return 'userdata: (nil)'
end
getmetatable(null).__metatable = false

-- Default settings. A script's changes last only for that script.
local DEFAULTS = {
    decode_invalid_numbers = true, -- accept nan, inf, hexadecimal and leading zeros
    decode_max_depth = 1000,
    encode_invalid_numbers = false, -- true emits nan and inf literally; 'null' emits null
    encode_keep_buffer = true, -- ignored
    encode_max_depth = 1000,
    encode_number_precision = 14,
    -- An array is too sparse if its last index exceeds both `sparse_safe` and `sparse_ratio` times its element count.
    -- It is encoded as an object if `sparse_convert` is true, and is an error otherwise.
    sparse_convert = false,
    sparse_ratio = 2,
    sparse_safe = 10,
}

-- --- encoding -------------------------------------------------------------------------------------------------------

local ESCAPED = '[%c"/\\\127]'
local ESCAPES = {['"'] = '\\"', ['/'] = '\\/', ['\\'] = '\\\\', ['\127'] = '\\u007f'}
for code = 0, 31 do
    ESCAPES[char(code)] = format('\\u%04x', code)
end
ESCAPES['\b'], ESCAPES['\t'], ESCAPES['\n'], ESCAPES['\f'], ESCAPES['\r'] = '\\b', '\\t', '\\n', '\\f', '\\r'

local function cannot_encode(value, reason)
    fail('Cannot serialise ' .. type(value) .. ': ' .. reason)
end

local function encode_string(text)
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

-- Return the last index of an array, or 0 if the table must be encoded as an object.
local function last_index(settings, tbl)
    local last, count = 0, 0
    for key in next, tbl do
        if type(key) ~= 'number' or key < 1 or key % 1 ~= 0 then
            return 0
        end
        last = key > last and key or last
        count = count + 1
    end
    local ratio = settings.sparse_ratio
    if ratio > 0 and last > count * ratio and last > settings.sparse_safe then
        if not settings.sparse_convert then
            cannot_encode(tbl, 'excessively sparse array')
        end
        return 0
    end
    return last
end

-- Append a value's encoding to `parts` and return the new part count. `key_cache` memoises encoded object keys.
local function encode(settings, value, depth, parts, count, key_cache)
    local kind = type(value)
    count = count + 1
    if kind == 'string' then
        parts[count] = encode_string(value)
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
        local initial_count = count
        if last > 0 then
            for index = 1, last do
                count = encode(settings, value[index], depth + 1, parts, count, key_cache) + 1
                parts[count] = ','
            end
        else
            for key, member in next, value do
                local name = key_cache[key]
                if not name then
                    if type(key) == 'string' then
                        name = encode_string(key) .. ':'
                    elseif type(key) == 'number' then
                        name = '"' .. encode_number(settings, key) .. '":'
                    else
                        cannot_encode(key, 'table key must be a number or string')
                    end
                    key_cache[key] = name
                end
                parts[count + 1] = name
                count = encode(settings, member, depth + 1, parts, count + 1, key_cache) + 1
                parts[count] = ','
            end
        end
        count = count == initial_count and count + 1 or count -- overwrite the trailing comma, if any
        parts[count] = last > 0 and ']' or '}'
    end
    return count
end

-- --- decoding -------------------------------------------------------------------------------------------------------

local PUNCTUATION = {
    ['{'] = 'T_OBJ_BEGIN', ['}'] = 'T_OBJ_END', ['['] = 'T_ARR_BEGIN', [']'] = 'T_ARR_END', [':'] = 'T_COLON',
    [','] = 'T_COMMA', [''] = 'T_END',
}
local KEYWORDS = {t = 'true', f = 'false', n = 'null'}
local UNESCAPES = {
    ['"'] = '"', ['\\'] = '\\', ['/'] = '/', b = '\b', f = '\f', n = '\n', r = '\r', t = '\t',
}
-- Number formats accepted by C's strtod, longest first. They are matched against lowercased input.
local NUMBER_PATTERNS = {
    '^[+-]?0x%x+%.?%x*p[+-]?%d+', '^[+-]?0x%x+%.?%x*', '^[+-]?infinity', '^[+-]?inf', '^[+-]?nan',
    '^[+-]?%d+%.?%d*e[+-]?%d+', '^[+-]?%d+%.?%d*', '^[+-]%.%d+e[+-]?%d+', '^[+-]%.%d+',
}

-- Encode a code point as UTF-8.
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

local function syntax_error(expected, found, pos)
    fail('Expected ' .. expected .. ' but found ' .. found .. ' at character ' .. pos)
end

-- Decode the `\u` escape at `pos`. Return the character and the next position, or nil if it is invalid.
local function read_unicode_escape(text, pos)
    local code = tonumber(match(text, '^\\u(%x%x%x%x)', pos) or '', 16)
    if not code or (code >= 0xdc00 and code < 0xe000) then
        return nil
    elseif code >= 0xd800 and code < 0xdc00 then -- high surrogate
        local second = tonumber(match(text, '^\\u(%x%x%x%x)', pos + 6) or '', 16)
        if not second or second < 0xdc00 or second >= 0xe000 then
            return nil
        end
        return utf8(0x10000 + (code - 0xd800) * 1024 + second - 0xdc00), pos + 12
    end
    return utf8(code), pos + 6
end

-- Parse the string whose opening quote is at `pos`. Return it and the next position. `expected` is used in errors.
local function read_string(text, pos, expected)
    local from = pos + 1
    local stop = find(text, '["\\]', from)
    if stop and byte(text, stop) == 34 then
        return sub(text, from, stop - 1), stop + 1
    end
    local parts = {}
    while true do
        if not stop then
            syntax_error(expected, 'unexpected end of string', #text + 1)
        end
        parts[#parts + 1] = sub(text, from, stop - 1)
        if byte(text, stop) == 34 then
            return concat(parts), stop + 1
        end
        local escape = sub(text, stop + 1, stop + 1)
        if escape == 'u' then
            parts[#parts + 1], from = read_unicode_escape(text, stop)
            if not from then
                syntax_error(expected, 'invalid unicode escape code', stop)
            end
        else
            from = stop + 2
            parts[#parts + 1] = UNESCAPES[escape] or syntax_error(expected, 'invalid escape code', stop)
        end
        stop = find(text, '["\\]', from)
    end
end

-- Return the number at `pos` and the next position, or nil if there is none.
local function read_number(settings, text, pos)
    if not settings.decode_invalid_numbers and (find(text, '^-?0[%dxX]', pos) or find(text, '^-?[+iInN]', pos)) then
        return nil
    end
    local _, last = find(text, '^-?%d+%.?%d*', pos)
    if last and not find(text, '^[eExX]', last + 1) then
        return tonumber(sub(text, pos, last)), last + 1
    end
    local rest = lower(sub(text, pos, pos + 400)) -- no double needs more digits
    for i = 1, #NUMBER_PATTERNS do
        local literal = match(rest, NUMBER_PATTERNS[i])
        if literal then
            return tonumber(literal), pos + #literal
        end
    end
end

-- Raise an error that describes the unexpected token at `pos`.
local function fail_on_token(settings, text, pos, expected)
    local first = sub(text, pos, pos)
    local word = KEYWORDS[first]
    local token = PUNCTUATION[first]
    if first == '"' then
        read_string(text, pos, expected)
        token = 'T_STRING'
    elseif word and sub(text, pos, pos + #word - 1) == word then
        token = word == 'null' and 'T_NULL' or 'T_BOOLEAN'
    elseif not token and read_number(settings, text, pos) then
        token = 'T_NUMBER'
    elseif find(first, '[%d%-]') or (first == '+' and settings.decode_invalid_numbers) then
        token = 'invalid number'
    end
    syntax_error(expected, token or 'invalid token', pos)
end

-- Return the position of the next token, or #text + 1 at the end of the input.
local function skip_whitespace(text, pos)
    return find(text, '[^ \t\r\n]', pos) or #text + 1
end

-- Fast path for simple strings and numbers: one match captures the value, its delimiter and the next token's position.
local PLAIN_STRING = '^"([^"\\]*)"[ \t\r\n]*([%]},])[ \t\r\n]*()'
local PLAIN_NUMBER = '^(-?%d+%.?%d*)[ \t\r\n]*([%]},])[ \t\r\n]*()'
local PLAIN_NAME = '^"([^"\\]*)"[ \t\r\n]*:[ \t\r\n]*()'

local read_value

-- Return the value at `pos`, the delimiter after it, and the position of the next token. `closer` is the closing
-- bracket of the enclosing array or object, and `expected` is used in errors.
local function read_element(settings, text, pos, depth, closer, expected)
    local first = byte(text, pos)
    local value, delimiter, next_pos
    if first == 34 then
        value, delimiter, next_pos = match(text, PLAIN_STRING, pos)
    elseif first and first < 58 and settings.decode_invalid_numbers then
        value, delimiter, next_pos = match(text, PLAIN_NUMBER, pos)
        value = tonumber(value)
    end
    if delimiter == ',' or delimiter == closer then
        return value, delimiter, next_pos
    end
    value, pos = read_value(settings, text, pos, depth)
    pos = skip_whitespace(text, pos)
    delimiter = sub(text, pos, pos)
    if delimiter ~= ',' and delimiter ~= closer then
        fail_on_token(settings, text, pos, expected)
    end
    return value, delimiter, skip_whitespace(text, pos + 1)
end

local function read_object(settings, text, pos, depth)
    local object = {}
    pos = skip_whitespace(text, pos)
    if byte(text, pos) == 125 then
        return object, pos + 1
    end
    local delimiter
    repeat
        local name, next_pos = match(text, PLAIN_NAME, pos)
        if not name then
            if byte(text, pos) ~= 34 then
                fail_on_token(settings, text, pos, 'object key string')
            end
            name, next_pos = read_string(text, pos, 'object key string')
            next_pos = skip_whitespace(text, next_pos)
            if byte(text, next_pos) ~= 58 then
                fail_on_token(settings, text, next_pos, 'colon')
            end
            next_pos = skip_whitespace(text, next_pos + 1)
        end
        object[name], delimiter, pos = read_element(settings, text, next_pos, depth, '}', 'comma or object end')
    until delimiter == '}'
    return object, pos
end

local function read_array(settings, text, pos, depth)
    local array, count, delimiter = {}, 0, nil
    pos = skip_whitespace(text, pos)
    if byte(text, pos) == 93 then
        return array, pos + 1
    end
    repeat
        count = count + 1
        array[count], delimiter, pos = read_element(settings, text, pos, depth, ']', 'comma or array end')
    until delimiter == ']'
    return array, pos
end

-- Return the value at `pos` and the next position.
function read_value(settings, text, pos, depth)
    local first = byte(text, pos)
    if first == 34 then
        return read_string(text, pos, 'value')
    elseif first == 123 or first == 91 then
        if depth >= settings.decode_max_depth or depth >= DEPTH_MAX then
            fail('Found too many nested data structures (' .. depth + 1 .. ') at character ' .. pos)
        end
        return (first == 123 and read_object or read_array)(settings, text, pos + 1, depth + 1)
    elseif first == 116 and sub(text, pos, pos + 3) == 'true' then
        return true, pos + 4
    elseif first == 102 and sub(text, pos, pos + 4) == 'false' then
        return false, pos + 5
    elseif first == 110 and sub(text, pos, pos + 3) == 'null' then
        return null, pos + 4
    end
    local number, next_pos = read_number(settings, text, pos)
    if not number then
        fail_on_token(settings, text, pos, 'value')
    end
    return number, next_pos
end

-- --- public interface -----------------------------------------------------------------------------------------------

-- Raise an error if a function received more than `count` arguments.
local function check_arg_count(count, name, ...)
    if select('#', ...) > count then
        bad_argument(count + 1, name, 'found too many arguments')
    end
end

-- Return a library instance with its own settings.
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

    local function set_integer(field, name, value, min, max)
        if value ~= nil then
            value = floor(to_number(value, 1, name))
            if value < min or value > max then
                bad_argument(1, name, 'expected integer between ' .. min .. ' and ' .. max)
            end
            set(field, value)
        end
        return settings[field]
    end

    local function set_option(field, name, value, allows_null)
        if value ~= nil then
            if type(value) ~= 'boolean' then
                local option = to_string(value, 1, name)
                if option ~= 'on' and option ~= 'off' and (option ~= 'null' or not allows_null) then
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
        local text = to_string((...), 1, 'decode')
        local stop = find(text, '%z')
        if stop then
            if stop <= 2 and #text >= 2 then
                fail('JSON parser does not support UTF-16 or UTF-32')
            end
            text = sub(text, 1, stop - 1)
        end
        local value, pos = read_value(settings, text, skip_whitespace(text, 1), 0)
        pos = skip_whitespace(text, pos)
        if pos <= #text then
            fail_on_token(settings, text, pos, 'the end')
        end
        return value
    end

    for name, max in next, {
        encode_max_depth = INTEGER_MAX, decode_max_depth = INTEGER_MAX, encode_number_precision = 14,
    } do
        cjson[name] = function(...)
            check_arg_count(1, name, ...)
            return set_integer(name, name, (...), 1, max)
        end
    end
    for name, allows_null in next, {
        encode_invalid_numbers = true, decode_invalid_numbers = false, encode_keep_buffer = false,
    } do
        cjson[name] = function(...)
            check_arg_count(1, name, ...)
            return set_option(name, name, (...), allows_null)
        end
    end
    function cjson.encode_sparse_array(...)
        local name = 'encode_sparse_array'
        check_arg_count(3, name, ...)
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
