-- Saves all that the functions of a library can reach and change: upvalues, tables and metatables. Run once per virtual machine,
-- before the prelude hides `debug`; answers the function that saves.
local next, type, rawset = next, type, rawset
local getinfo, getupvalue, setupvalue = debug.getinfo, debug.getupvalue, debug.setupvalue
local getmetatable, setmetatable = debug.getmetatable, debug.setmetatable

local CHANGES = { table = true, ["function"] = true, thread = true }

-- Answers a copy of the contents of each object that `root` leads to, the metatables, and whether that is all: where a
-- coroutine or a builtin iterator stands cannot be copied.
local function copy(root, skipped)
  local copies, metatables, pending, count, is_complete = {}, {}, {}, 0, true
  local function meet(value)
    if CHANGES[type(value)] and not copies[value] and not skipped[value] then
      count = count + 1
      copies[value], pending[count] = {}, value
    end
  end
  meet(root)
  while count > 0 do
    local object = pending[count]
    local contents, kind = copies[object], type(object)
    count = count - 1
    if kind == "table" then
      for key, value in next, object do
        contents[key] = value
        meet(key)
        meet(value)
      end
      metatables[object] = getmetatable(object)
      meet(metatables[object])
    elseif kind == "function" and getinfo(object, "S").what ~= "C" then
      contents.count = getinfo(object, "u").nups
      for number = 1, contents.count do
        local _, value = getupvalue(object, number)
        contents[number] = value
        meet(value)
      end
    else
      is_complete = false
    end
  end
  return copies, metatables, is_complete
end

local function restore(copies, metatables)
  for object, contents in next, copies do
    if type(object) == "table" then
      for key in next, object do
        if contents[key] == nil then rawset(object, key, nil) end
      end
      for key, value in next, contents do rawset(object, key, value) end
      setmetatable(object, metatables[object])
    else
      for number = 1, contents.count or 0 do setupvalue(object, number, contents[number]) end
    end
  end
end

-- What every script sees is read-only, so it need not be saved.
local builtins

-- Answers the function that restores the state of `functions`, and whether that restores all of it.
return function(functions, ...)
  builtins = builtins or copy({ ... }, {})
  local copies, metatables, is_complete = copy(functions, builtins)
  return function() restore(copies, metatables) end, is_complete
end
