local redis, server, _G, getfenv, setfenv, load, loadstring, debug = redis;
do
  local real, renamed, originals = redis, {$RENAMED}, {$ORIGINALS};
  local function resolve(name)
    if type(name) ~= 'string' then return name end;
    local lower = name:lower();
    local original = next(originals) and originals[real.sha1hex(lower)];
    if original then return original end;
    if renamed[lower] or lower:find('[%z|]') then return '' end;
    return name;
  end;
  redis = setmetatable({
    call = function(name, ...) return real.call(resolve(name), ...) end,
    pcall = function(name, ...) return real.pcall(resolve(name), ...) end,
  }, {__index = real, __metatable = false});
  server = redis;
end;
