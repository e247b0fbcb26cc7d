-- Builds the environment of scripts, and returns the function that runs one. The environment behaves like the Lua 5.1
-- of Redis, and rejects what it cannot imitate. script_tests.txt has the cases.
--
-- A hook enforces the time limit between Lua instructions, so every C function here must take time in proportion to
-- its data at most. That rules out patterns. All shared tables are read-only, so that no state survives a run.

local unsupported, translate, sha1hex, to_number = ...
local type, select, math, string, table = type, select, math, string, table
local math_type, tointeger = math.type, math.tointeger

local MAX_ELEMENTS = 4096
local MAX_BYTE_STEPS = 1 << 18
local PIECE_BYTES = 256
local MAX_FORMAT_BYTES, MAX_FORMAT_ARGUMENTS = 1024, 64
-- Beyond this length, Lua 5.4 chooses other pivots than Lua 5.1.
local MAX_SORT_WITH_TIES = 100

-- Arguments

local function expected(kind, value)
  error("bad argument (" .. kind .. " expected, got " .. type(value) .. ")", 0)
end

local function as_number(value)
  return math_type(value) and value or to_number(value) or expected("number", value)
end

-- Converts like a cast in C on x86-64.
local function truncate(value)
  return tointeger((math.modf(as_number(value)))) or math.mininteger
end

local function as_integer(value, default)
  if value == nil and default then return default end
  value = tointeger(value) or truncate(value)
  if value < -0x80000000 or value > 0x7fffffff then unsupported("an index or a count beyond 32 bits") end
  return value
end

local function as_string(value)
  if type(value) == "string" then return value end
  return math_type(value) and value .. "" or expected("string", value)
end

local function as_table(value)
  return type(value) == "table" and value or expected("table", value)
end

-- A table with 60 elements can have a length of 2^60, over which the C functions would loop.
local function check_length(length)
  if length > MAX_ELEMENTS then unsupported("more than " .. MAX_ELEMENTS .. " elements at once") end
  return length
end

-- Shared tables

local is_shared = {}

local function reject_write() error("Attempt to modify a readonly table", 2) end

-- `missing` lists the other members that Redis has. `on_unknown` gets the names that Redis lacks too.
local function read_only(prefix, members, missing, on_unknown)
  local is_missing = {}
  for name in string.gmatch(missing, "%S+") do is_missing[name] = true end
  setmetatable(members, { __index = function(_, name)
    if is_missing[name] then unsupported("'" .. prefix .. name .. "'") end
    if on_unknown then on_unknown(name) end
  end })
  local proxy = setmetatable({}, {
    __index = members, __newindex = reject_write, __pairs = function() unsupported("'pairs' on a library") end,
  })
  is_shared[proxy] = true
  return proxy
end

-- Operators

local string_metatable = getmetatable("")
function string_metatable.__add(a, b) return as_number(a) + as_number(b) end
function string_metatable.__sub(a, b) return as_number(a) - as_number(b) end
function string_metatable.__mul(a, b) return as_number(a) * as_number(b) end
function string_metatable.__div(a, b) return as_number(a) / as_number(b) end
function string_metatable.__pow(a, b) return as_number(a) ^ as_number(b) end
function string_metatable.__unm(a) return -as_number(a) end
function string_metatable.__mod(a, b) return as_number(a) % as_number(b) end

-- The math library

local numbers = { huge = math.huge, pi = math.pi }

for name in string.gmatch("abs acos asin atan cos cosh exp frexp log log10 rad sin sinh sqrt tan tanh", "%S+") do
  local operation = math[name]
  numbers[name] = function(x) return operation(as_number(x)) end
end

function numbers.deg(x) return as_number(x) / (math.pi / 180) end

-- Lua 5.4 rounds through an integer, which cannot be -0.
local function with_sign_of(x, result)
  return result == 0 and 1 / x < 0 and -0.0 or result
end

for _, name in ipairs({ "ceil", "floor" }) do
  local round = math[name]
  numbers[name] = function(x)
    if not math_type(x) then x = as_number(x) end
    local result = round(x)
    return result ~= 0 and result or with_sign_of(x, result)
  end
end

function numbers.modf(x)
  x = as_number(x)
  local whole, fraction = math.modf(x)
  return with_sign_of(x, whole), with_sign_of(x, fraction)
end

function numbers.fmod(a, b) return math.fmod(as_number(a), as_number(b)) end
numbers.mod = numbers.fmod

function numbers.atan2(y, x) return math.atan(as_number(y), as_number(x)) end
function numbers.ldexp(x, exponent) return math.ldexp(as_number(x), as_integer(exponent)) end
function numbers.pow(x, exponent) return as_number(x) ^ as_number(exponent) end

for _, name in ipairs({ "min", "max" }) do
  local choose = math[name]
  numbers[name] = function(best, ...)
    local other = ...
    if math_type(best) and math_type(other) and select("#", ...) == 1 then return choose(best, other) end
    local others = { ... }
    best = as_number(best)
    for index = 1, select("#", ...) do best = choose(best, as_number(others[index])) end
    return best
  end
end

-- The 48 bits of state of POSIX's lrand48. Each run seeds it with its time.
local random_state

function numbers.randomseed(seed) random_state = as_integer(seed) % 2 ^ 32 * 2 ^ 16 + 0x330e end

function numbers.random(...)
  -- The product with 0x5deece66d is exact only in halves of 24 bits.
  local upper, lower = random_state // 2 ^ 24, random_state % 2 ^ 24
  random_state = ((upper * 0xece66d + lower * 0x5de) % 2 ^ 24 * 2 ^ 24 + lower * 0xece66d + 11) % 2 ^ 48
  local fraction = random_state // 2 ^ 17 % 0x7fffffff / 0x7fffffff
  local count, low, high = select("#", ...), ...
  if count == 0 then return fraction end
  if count == 1 then low, high = 1, low end
  low, high = as_integer(low), as_integer(high)
  if count > 2 or low > high then error("bad arguments to 'random'", 2) end
  return math.floor(fraction * (high - low + 1)) + low
end

-- The string library

local strings = {}

for _, name in ipairs({ "len", "lower", "reverse", "upper" }) do
  local operation = string[name]
  strings[name] = function(text) return operation(as_string(text)) end
end

function strings.sub(text, first, last) return string.sub(as_string(text), as_integer(first), as_integer(last, -1)) end

function strings.byte(text, first, last)
  first = as_integer(first, 1)
  if last == nil and type(text) == "string" then return string.byte(text, first) end
  local part = strings.sub(text, first, as_integer(last, first))
  return string.byte(part, 1, check_length(#part))
end

function strings.char(...)
  local codes = table.pack(...)
  for index = 1, codes.n do codes[index] = as_integer(codes[index]) end
  return string.char(table.unpack(codes))
end

function strings.rep(text, count)
  count = as_integer(count)
  if count > MAX_BYTE_STEPS then unsupported("more than " .. MAX_BYTE_STEPS .. " repetitions") end
  text = as_string(text)
  -- The C function would loop without allocating.
  return text == "" and text or string.rep(text, count)
end

function strings.find(text, part, first, is_plain)
  text, part = as_string(text), as_string(part)
  if (#text + 1) * #part > MAX_BYTE_STEPS then unsupported("'string.find' on such long strings") end
  if not is_plain and (#part > MAX_FORMAT_BYTES or string.find(part, "[%^$*+?.(%[%%-]")) then
    unsupported("patterns")
  end
  return string.find(text, part, math.min(as_integer(first, 1), #text + 1), true)
end

local function format_unsigned(value)
  value = as_number(value)
  if value >= 2 ^ 64 or value ~= value then unsupported("a format of more than 64 bits") end
  return truncate(value >= 2 ^ 63 and value - 2 ^ 64 or value)
end

local FORMAT_ARGUMENTS = {
  d = truncate, i = truncate, o = format_unsigned, u = format_unsigned, x = format_unsigned, X = format_unsigned,
  e = as_number, E = as_number, f = as_number, g = as_number, G = as_number,
  c = function(code)
    code = as_integer(code)
    return code & 0xff ~= 0 and code or unsupported("a zero byte with the format %c")
  end,
  s = function(text, options)
    text = as_string(text)
    if (options ~= "" or #text < 100) and string.find(text, "\0", 1, true) then
      unsupported("a zero byte with the format %s")
    end
    return text
  end,
  q = function() unsupported("the format %q") end,
}

function strings.format(text, ...)
  text = as_string(text)
  if #text > MAX_FORMAT_BYTES or select("#", ...) > MAX_FORMAT_ARGUMENTS then unsupported("so long a format") end
  local arguments, index = { ... }, 0
  for options, conversion in string.gmatch(text, "%%([-+ #.%d]*)(.?)") do
    if conversion ~= "%" then
      local convert = FORMAT_ARGUMENTS[conversion] or error("invalid option '%" .. conversion .. "' to 'format'", 2)
      index = index + 1
      arguments[index] = convert(arguments[index], options)
    end
  end
  return string.format(text, table.unpack(arguments, 1, index))
end

strings = read_only("string.", strings, "dump gfind gmatch gsub match")
string_metatable.__index = strings

-- The table library

local tables = {}

function tables.getn(list) return #as_table(list) end

function tables.maxn(list)
  local max = 0
  for key in next, as_table(list) do
    if math_type(key) and key > max then max = key end
  end
  return max
end

-- Formatting a number is slow, so that happens here, where the hook runs.
function tables.concat(list, separator, first, last)
  local parts = {}
  for index = as_integer(first, 1), as_integer(last, #as_table(list)) do parts[#parts + 1] = as_string(list[index]) end
  return table.concat(parts, separator == nil and "" or as_string(separator))
end

function tables.insert(list, ...)
  local count, last = select("#", ...), #as_table(list)
  if count == 1 then
    list[last + 1] = ...
    return
  end
  if count ~= 2 then error("wrong number of arguments to 'insert'", 2) end
  local position, value = ...
  position = as_integer(position)
  check_length(last - position)
  -- In a sparse table, each move may cause a rehash, so this happens where the hook runs.
  for index = last, position, -1 do list[index + 1] = list[index] end
  list[position] = value
end

function tables.remove(list, position)
  local last = #as_table(list)
  position = as_integer(position, last)
  if position < 1 or position > last then return end
  check_length(last - position)
  local value = list[position]
  for index = position, last - 1 do list[index] = list[index + 1] end
  list[last] = nil
  return value
end

local function is_less(a, b) return a < b end

function tables.sort(list, precedes)
  local length = check_length(#as_table(list))
  if precedes == nil then return table.sort(list, is_less) end
  if type(precedes) ~= "function" then expected("function", precedes) end
  -- The hook would not run in a C function.
  table.sort(list, function(a, b) return precedes(a, b) end)
  if length <= MAX_SORT_WITH_TIES then return end
  for index = 2, length do
    if list[index - 1] ~= list[index] and not precedes(list[index - 1], list[index]) then
      unsupported("'table.sort' on more than " .. MAX_SORT_WITH_TIES .. " elements with ties")
    end
  end
end

function tables.unpack(list, first, last)
  first, last = as_integer(first, 1), as_integer(last, #as_table(list))
  check_length(last + 1 - first)
  return table.unpack(list, first, last)
end

-- The redis library

-- Runs a Redis command for the current script.
local execute

local redis = {
  LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
  REPL_NONE = 0, REPL_AOF = 1, REPL_SLAVE = 2, REPL_REPLICA = 2, REPL_ALL = 3,
  REDIS_VERSION = "7.2.0", REDIS_VERSION_NUM = 0x070200,
}

function redis.pcall(...)
  check_length(select("#", ...) - 2)
  return execute(...)
end

function redis.call(...)
  local reply = redis.pcall(...)
  if type(reply) == "table" and reply.err then error(reply) end
  return reply
end

local function with_one_string(make_reply)
  return function(...)
    if select("#", ...) == 1 and type((...)) == "string" then return make_reply(...) end
    return { err = "ERR wrong number or type of arguments" }
  end
end

redis.status_reply = with_one_string(function(text) return { ok = text } end)

redis.error_reply = with_one_string(function(text)
  text = string.sub(text, 1, (string.find(text, "\0", 1, true) or 0) - 1)
  if string.sub(text, 1, 1) == "-" then text = string.sub(text, 2) end
  return { err = string.find(text, " ", 1, true) and text or "ERR " .. text }
end)

function redis.sha1hex(...)
  if select("#", ...) ~= 1 then error("wrong number of arguments", 2) end
  local text = ...
  return sha1hex((type(text) == "string" or math_type(text)) and as_string(text) or "")
end

function redis.log(level, ...)
  level = as_integer(level)
  if select("#", ...) == 0 or level < 0 or level > 3 then error("redis.log() requires a level and a message", 2) end
end

function redis.replicate_commands() return true end

function redis.set_repl(targets)
  if as_integer(targets) ~= redis.REPL_ALL then unsupported("'redis.set_repl' except with REPL_ALL") end
end

function redis.setresp(version)
  if as_integer(version) ~= 2 then unsupported("'redis.setresp' except with 2") end
end

-- The base library

-- Parts of the errors that Lua 5.1 in Redis would not have raised, and what the script has used.
local REJECTIONS = {
  { "not enough memory", "so much memory" },
  { "stack overflow", "so many nested calls" },
  { "too many keys collide", "a table with so many keys whose hashes collide" },
  { "too many local variables", "so many local variables" },
  { "invalid conversion", "these flags in a format" },
  { "invalid order function", "an inconsistent order in 'table.sort'" },
}

-- Takes the results of pcall, and raises the errors that a script must not catch. Those from Rust are userdata.
local function raise_rejection(has_succeeded, ...)
  if has_succeeded then return true, ... end
  local problem = ...
  if type(problem) == "userdata" then error(problem) end
  if type(problem) == "string" then
    local start = string.sub(problem, 1, PIECE_BYTES)
    for _, rejection in ipairs(REJECTIONS) do
      if string.find(start, rejection[1], 1, true) then unsupported(rejection[2]) end
    end
  end
  return false, problem
end

local function after_pcall(handler, has_succeeded, ...)
  if has_succeeded then return true, ... end
  -- Lua 5.1 would have turned it into a message with a position.
  if math_type((...)) then unsupported("a number as an error that they catch") end
  return false, (handler((...)))
end

local function error_text(problem)
  return type(problem) == "table" and type(problem.err) == "string" and problem.err or problem
end

local base = {
  _VERSION = "Lua 5.1", assert = assert, error = error, next = next, rawequal = rawequal, type = type,
  tonumber = to_number, unpack = tables.unpack,
  math = read_only("math.", numbers, ""),
  string = strings,
  table = read_only("table.", tables, "foreach foreachi setn"),
  redis = read_only("redis.", redis, "acl_check_cmd breakpoint debug"),
}

function base.pcall(...) return after_pcall(error_text, raise_rejection(pcall(...))) end

-- The real xpcall would run the handler inside the hook, where no limit applies.
function base.xpcall(body, handler) return after_pcall(handler, raise_rejection(pcall(body))) end

function base.ipairs(list) return ipairs(as_table(list)) end
function base.pairs(list) return pairs(as_table(list)) end
function base.rawget(list, key) return as_table(list)[key] end

function base.rawset(list, key, value)
  if is_shared[list] then reject_write() end
  return rawset(list, key, value)
end

function base.select(index, ...) return select(index == "#" and index or as_integer(index), ...) end

-- The current run numbers its tables and functions, so that it reveals no addresses.
local object_numbers, object_count

function base.tostring(value)
  local kind = type(value)
  if kind ~= "table" and kind ~= "function" then return kind == "number" and as_string(value) or tostring(value) end
  object_numbers = object_numbers or {}
  if not object_numbers[value] then
    object_count = object_count + 1
    object_numbers[value] = object_count
  end
  return string.format("%s: 0x%012x", kind, object_numbers[value])
end

local environment = read_only("", base, [[
  _G arg bit cjson cmsgpack collectgarbage coroutine gcinfo getfenv getmetatable load loadstring newproxy os server
  setfenv setmetatable struct
]], function(name)
  error("Script attempted to access nonexistent global variable '" .. base.tostring(name) .. "'", 3)
end)

-- Running scripts

-- Compiling can take quadratic time. The hook runs whenever the compiler asks for the next piece.
local function in_pieces(text)
  local offset = 0
  return function()
    offset = offset + PIECE_BYTES
    return string.sub(text, offset - PIECE_BYTES + 1, offset)
  end
end

local compiled = {}
local keys, arguments

-- A chunk gets this function as its _ENV. Its local _ENV then hides that upvalue, to which it could otherwise assign.
local function take_locals()
  local own_keys, own_arguments = keys, arguments
  keys, arguments = nil, nil
  return environment, own_keys, own_arguments
end

return function(source, ...)
  local script, problem = compiled[source]
  if not script then
    local text = "local _ENV, KEYS, ARGV = _ENV(); " .. translate(source)
    script, problem = load(in_pieces(text), "=user_script", "t", take_locals)
    if not script then
      raise_rejection(false, problem)
      if string.find(source, "%f[%w_]goto%f[^%w_]") then unsupported("'goto' as a name") end
      return false, "Error compiling script (new function): " .. problem
    end
    compiled[source] = script
  end
  keys, arguments, execute, random_state = ...
  object_numbers, object_count = nil, 0
  return raise_rejection(pcall(script))
end
