-- Builds the environment of scripts, and returns the function that runs one.
--
-- A hook enforces the time limit between Lua instructions, so every C function here must finish quickly whatever its
-- arguments are. That rules out patterns, string.rep and table.sort. pcall is missing because it would catch the
-- hook's error. All shared tables are read-only, so that no state survives a run.

local MAX_ELEMENTS = 4096
local PIECE_BYTES = 256
local MAX_FORMAT_BYTES, MAX_FORMAT_ARGUMENTS = 1024, 64

local function unsupported(what)
  error({ err = "UNSUPPORTED scripts cannot use " .. what .. ": see docs/redis.md" })
end

local function read_only(prefix, members)
  setmetatable(members, { __index = function(_, name)
    unsupported("'" .. prefix .. (type(name) == "string" and name or type(name)) .. "'")
  end })
  local function refuse() error("Attempt to modify a readonly table", 2) end
  return setmetatable({}, { __index = members, __newindex = refuse })
end

-- Writes whole floats as Lua 5.1 does, and reveals no addresses.
local function to_string(value)
  local kind = type(value)
  if kind == "table" or kind == "function" then return kind end
  return tostring(kind == "number" and math.tointeger(value) or value)
end

local function format(text, ...)
  if #text > MAX_FORMAT_BYTES or select("#", ...) > MAX_FORMAT_ARGUMENTS then unsupported("so long a format") end
  local arguments, index = { ... }, 0
  for conversion in string.gmatch(text, "%%[-+ #.%d]*(.?)") do
    if conversion ~= "%" then index = index + 1 end
    if conversion == "p" or conversion == "q" then
      unsupported("the format %" .. conversion)
    elseif conversion == "s" then
      arguments[index] = to_string(arguments[index])
    elseif conversion == "d" or conversion == "i" then
      arguments[index] = math.modf(arguments[index])
    end
  end
  return string.format(text, table.unpack(arguments, 1, index))
end

-- A table with 60 elements can have a length of 2^60, over which the C functions would loop.
local function check_length(length)
  if length > MAX_ELEMENTS then unsupported("more than " .. MAX_ELEMENTS .. " elements at once") end
end

local function bounded(operation)
  return function(list, ...)
    check_length(#list)
    return operation(list, ...)
  end
end

-- Formatting a float is slow, so that happens here, where the hook runs.
local function concat(list, separator, first, last)
  local parts = {}
  for index = first or 1, last or #list do
    local part = list[index]
    parts[#parts + 1] = type(part) == "number" and to_string(part) or part or false
  end
  return table.concat(parts, separator)
end

local function unpack(list, first, last)
  check_length((last or #list) + 1.0 - (first or 1))
  return table.unpack(list, first, last)
end

local numbers = { pow = function(base, exponent) return base ^ exponent end }
for name, member in pairs(math) do
  if name ~= "random" and name ~= "randomseed" then numbers[name] = member end
end
-- These would also compare any number of long strings.
for _, name in ipairs({ "min", "max" }) do
  numbers[name] = function(best, ...)
    best = best + 0
    for index = 1, select("#", ...) do best = math[name](best, select(index, ...) + 0) end
    return best
  end
end

local strings = read_only("string.", {
  format = format, len = string.len, lower = string.lower, sub = string.sub, upper = string.upper,
})
getmetatable("").__index = strings

-- Runs a Redis command for the current script.
local execute

local environment = read_only("", {
  assert = assert, error = error, ipairs = ipairs, next = next, pairs = pairs, select = select,
  tonumber = tonumber, tostring = to_string, type = type, unpack = unpack,
  math = read_only("math.", numbers),
  string = strings,
  table = read_only("table.", {
    concat = concat, insert = bounded(table.insert), remove = bounded(table.remove), unpack = unpack,
    getn = function(list) return #list end,
  }),
  redis = read_only("redis.", {
    call = function(...)
      local reply = execute(...)
      if type(reply) == "table" and reply.err then error(reply) end
      return reply
    end,
    pcall = function(...) return execute(...) end,
    error_reply = function(text)
      if string.sub(text, 1, 1) == "-" then text = string.sub(text, 2) end
      return { err = string.find(text, " ", 1, true) and text or "ERR " .. text }
    end,
    status_reply = function(text) return { ok = text } end,
    log = function() end, LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
    replicate_commands = function() return true end,
  }),
})

-- Compiling can take quadratic time. The hook runs whenever the compiler asks for the next piece.
local function in_pieces(text)
  local offset = 0
  return function()
    offset = offset + PIECE_BYTES
    return string.sub(text, offset - PIECE_BYTES + 1, offset)
  end
end

local compiled = {}

return function(source, keys, arguments, execute_command)
  local script, problem = compiled[source]
  if not script then
    -- The local _ENV hides the chunk's upvalue, to which a script could otherwise assign.
    script, problem = load(in_pieces("local _ENV, KEYS, ARGV = ...; " .. source), "=user_script", "t", environment)
    if not script then return false, "Error compiling script (new function): " .. problem end
    compiled[source] = script
  end
  execute = execute_command
  local has_succeeded, result = pcall(script, environment, keys, arguments)
  return has_succeeded, result
end
