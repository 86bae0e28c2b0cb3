-- What every script sees: the globals that are allowed, all of them read-only.
--
-- A protected table is shown through an empty one (a "front") that finds everything in it and refuses what would change it. The
-- builtins that look at tables directly are replaced by ones that know fronts. Run once per virtual machine; answers the
-- globals that scripts get, the table behind them, the function that restricts them for a library, and cjson's mark for arrays.
--
-- Invariant: no function returns a table that is behind a front, and a front holds nothing itself.
local error, type, tostring = error, type, tostring
local real = _G
local getmetatable, setmetatable, pairs = getmetatable, setmetatable, pairs
local READONLY = "Attempt to modify a readonly table"

local allowed = {}
for name in ([[ARGV KEYS _G _VERSION assert bit cjson cmsgpack collectgarbage coroutine error gcinfo getmetatable
  ipairs load loadstring math next os pairs pcall rawequal rawget rawset redis select server setmetatable string struct
  table tonumber tostring type unpack xpcall]]):gmatch("%S+") do
  allowed[name] = true
end
for name in pairs(real) do
  if not allowed[name] then real[name] = nil end
end
real.os = { clock = os.clock }

-- The tables behind the fronts.
local behind = {}

local function refuse()
  error(READONLY, 2)
end

local function protect(t)
  -- table.insert looks for __readonly. The other functions of `table` change nothing in an empty list.
  local front = setmetatable({}, { __index = t, __newindex = refuse, __readonly = READONLY })
  behind[front] = t
  return front
end

for _, name in ipairs { "string", "table", "math", "os", "coroutine", "bit", "cjson", "cmsgpack", "struct", "redis" } do
  real[name] = protect(real[name])
end
real.server = real.redis

do
  local next, pairs, rawget, rawset = next, pairs, rawget, rawset
  local globals_meta

  local function next_behind(t, key) return next(behind[t] or t, key) end
  real.next = next_behind
  function real.pairs(t)
    if behind[t] then return next_behind, t, nil end
    return pairs(t)
  end
  function real.rawget(t, key) return rawget(behind[t] or t, key) end
  function real.rawset(t, key, value)
    if behind[t] then error(READONLY, 0) end
    return rawset(t, key, value)
  end
  function real.setmetatable(t, meta)
    if t ~= nil and behind[t] then error(READONLY, 0) end
    return setmetatable(t, meta)
  end
  local strings = protect({ __index = real.string })
  function real.getmetatable(object)
    if object == nil then return getmetatable(object) end
    if behind[object] then
      if behind[object] == real then return globals_meta end
      return nil
    end
    if type(object) == "string" then return strings end
    return getmetatable(object)
  end

  -- A table raised as an error is caught as its message, as it has always been.
  local pcall = pcall
  local function caught(ok, err, ...)
    if ok then return true, err, ... end
    if type(err) == "table" then
      local message = rawget(err, "err")
      if type(message) == "string" or type(message) == "number" then return false, message end
    end
    return false, err
  end
  function real.pcall(...) return caught(pcall(...)) end

  -- Compiled code could do anything to the machine; only text is loaded.
  local loadstring = loadstring
  function real.loadstring(text, name)
    if type(text) == "string" and text:byte(1) == 27 then
      return nil, "unexpected symbol near 'char(27)'"
    end
    return loadstring(text, name)
  end
  local load_text = real.loadstring
  function real.load(reader, name)
    local pieces = {}
    while true do
      local piece = reader()
      if piece == nil or piece == "" then break end
      if type(piece) ~= "string" then error("reader function must return a string", 0) end
      pieces[#pieces + 1] = piece
    end
    return load_text(table.concat(pieces), name or "=(load)")
  end

  globals_meta = protect({ __index = function() end })
end

setmetatable(real, {
  __index = function(_, name)
    error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
  end,
})
local front = protect(real)
real._G = front

-- A library being loaded finds only what registers functions.
local library_api = setmetatable({}, {
  __index = function(_, name)
    error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
  end,
})
local loading = setmetatable({ redis = protect(library_api) }, getmetatable(library_api))
loading.server = loading.redis
for name, value in pairs(behind[real.redis]) do
  if type(value) ~= "function" or name == "register_function" or name == "log" then library_api[name] = value end
end
behind[real.redis].register_function = nil
local front_meta = getmetatable(front)
local function load_only(on)
  front_meta.__index = on and loading or real
end

return front, real, load_only, protect({ __is_cjson_array = true })
