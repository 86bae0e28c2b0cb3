//! What one script does affects no other, and every script can be stopped.

use crate::harness::{eventually, node, text};
use shoal_testkit::resp::Client;

/// Runs `body` as a script, or as a function; returns the reply as text.
fn run(client: &mut Client, body: &str, as_function: bool) -> String {
    send(client, body, as_function);
    let reply = client.recv().unwrap();
    reply.int().map_or_else(|| text(&reply), |number| number.to_string())
}

fn send(client: &mut Client, body: &str, as_function: bool) {
    if as_function {
        let library = format!("#!lua name=l\nredis.register_function('f', function() {body} end)");
        assert_eq!(text(&client.call(&["FUNCTION", "LOAD", "REPLACE", &library]).unwrap()), "l", "{body}");
        client.send(&["FCALL", "f", "0"]).unwrap();
    } else {
        client.send(&["EVAL", body, "0"]).unwrap();
    }
}

/// Collects every table that the globals and the functions that return tables lead to, except those of one run.
const REACHABLE: &str = "
    local seen = {}
    local function reach(...)
      for at = 1, select('#', ...) do
        local t = select(at, ...)
        if type(t) == 'table' and not seen[t] and t ~= rawget(_G, 'KEYS') and t ~= rawget(_G, 'ARGV') then
          seen[t] = true
          reach(getmetatable(t), pairs(t))
          reach(ipairs(t))
          for name, value in pairs(t) do reach(value, t[name], rawget(t, name), next(t, name)) end
          table.foreach(t, reach)
        end
      end
    end
    reach(_G, getmetatable(''), getmetatable(1), getmetatable(cjson.null), getmetatable(reach))
";

/// Neither `pairs(redis)` nor the metatable of strings may lead to the table behind a read-only one. With that, a user
/// could replace `redis.call` in the scripts of all others.
#[test]
fn no_shared_table_can_be_changed() {
    let changes = [
        "t.x = 1",
        "rawset(t, 'x', 1)",
        "table.insert(t, 'x')",
        "table.insert(t, 5, 'x')",
        "setmetatable(t, {__index = {x = 1}})",
        "setmetatable({}, {__newindex = t}).x = 1",
    ];
    let describe = format!(
        "{REACHABLE} local all = {{}}
        for t in pairs(seen) do
          local raw_next = pairs({{}})
          all[#all + 1] = #t .. tostring(raw_next(t))
          for name, value in pairs(t) do all[#all + 1] = name .. type(value) end
        end
        table.sort(all) return table.concat(all, ' ')"
    );
    let node = node(&[]);
    let client = &mut node.connect();
    for as_function in [false, true] {
        let before = run(client, &describe, as_function);
        assert!(before.contains("sha1hexfunction"), "{before}");
        for change in changes {
            let body = format!(
                "{REACHABLE} local changed = 0
                for t in pairs(seen) do
                  table.remove(t) table.sort(t)
                  if pcall(function() {change} end) then changed = changed + 1 end
                end
                return changed"
            );
            assert_eq!(run(client, &body, as_function), "0", "{change}");
        }
        // The place of an error must not be noted in the table that is raised.
        for raised in ["_G", "redis", "string"] {
            assert!(run(client, &format!("error({raised})"), as_function).starts_with("ERR unknown error"));
        }
        assert_eq!(run(client, &describe, as_function), before);
    }
}

#[test]
fn a_library_cannot_change_shared_tables_while_it_loads() {
    let node = node(&[]);
    let client = &mut node.connect();
    for change in ["redis.log = 1", "redis = 1", "('').x.y = 1", "error(redis)"] {
        let reply = client.call(&["FUNCTION", "LOAD", &format!("#!lua name=l\n{change}")]).unwrap();
        assert!(text(&reply).starts_with("ERR Error registering functions"), "{reply}");
    }
    assert_eq!(run(client, "return type(redis.log) .. type(redis.line)", true), "functionnil");
}

#[test]
fn settings_of_libraries_end_with_the_script() {
    let node = node(&[]);
    let client = &mut node.connect();
    for as_function in [false, true] {
        let set =
            "cjson.encode_number_precision(1) collectgarbage('setpause', 1000) return cjson.encode(123)";
        assert_eq!(run(client, set, as_function), "1e+02");
        let read = "return cjson.encode(123) .. ' ' .. collectgarbage('setpause', 200)";
        assert_eq!(run(client, read, as_function), "123 200");
        let drawn = [(); 2].map(|()| {
            run(client, "math.randomseed(1)", as_function);
            run(client, "return tostring(math.random()) .. math.random()", as_function)
        });
        assert_ne!(drawn[0], drawn[1]);
    }
}

#[test]
fn every_script_can_be_killed() {
    let sparse = "local t = {1, 2, 3, 4} for n = 30, 0, -1 do t[5 * 2^n / 4] = 1 end";
    let endless = [
        "loadstring('while true do end', '=prelude')()",
        "while true do pcall(function() while true do end end) end",
        "local function spin() while true do end end xpcall(spin, spin)",
        "while true do coroutine.resume(coroutine.create(function() while true do end end)) end",
        "local function f(n) for _ = 1, n > 0 and 5 or 0 do coroutine.wrap(f)(n - 1) end end f(50)",
        "load(function() while true do end end)",
        "string.find(('a'):rep(60), ('a*'):rep(30) .. 'b')",
        "string.gsub(('a'):rep(1e6), '.-b', '')",
        "for _ in ('('):rep(1e7):gmatch('%b()') do end",
        "while true do string.rep('', 2^31 - 1) end",
        "while true do table.insert({}, -2^31, 1) end",
        &format!("{sparse} while true do table.foreachi(t, math.randomseed) table.sort(t, rawequal) end"),
        "local s = ('x'):rep(2e7) while true do local _ = s:upper() end",
        "local t = {} t[1], t[2] = t, t return t",
    ];
    let node = node(&["--busy-reply-threshold", "10"]);
    let (client, admin) = (&mut node.connect(), &mut node.connect());
    for (as_function, kill) in [(false, "SCRIPT KILL"), (true, "FUNCTION KILL")] {
        for body in endless {
            send(client, body, as_function);
            eventually(body, || !admin.line(kill).expect(body).is_error());
            let reply = text(&client.recv().expect(body));
            assert!(reply.starts_with(&format!("ERR Script killed by user with {kill}")), "{body}: {reply}");
        }
    }
    let library = "#!lua name=m\nlocal _ = ('a'):rep(60):find(('a*'):rep(30) .. 'b')";
    assert!(text(&client.call(&["FUNCTION", "LOAD", library]).unwrap()).ends_with("FUNCTION LOAD timeout"));
}

#[test]
fn recursion_ends_in_an_error() {
    let deep = "local t = {} for _ = 1, 1e5 do t = {t} end";
    let node = node(&[]);
    let client = &mut node.connect();
    for (body, error) in [
        ("return string.find(('a'):rep(3e5), ('a?'):rep(3e5))", "pattern too complex"),
        ("return string.match('', ('a-'):rep(3e5))", "pattern too complex"),
        ("return string.gsub(('ab'):rep(3e5), ('a*b'):rep(3e5), '')", "pattern too complex"),
        ("return ('a'):gmatch(('('):rep(3e5))()", "too many captures"),
        ("local function f() return 1 + f() end f()", "stack overflow"),
        ("local function f() string.gsub('a', 'a', f) end f()", "stack overflow"),
        ("local function f() table.sort({1, 2}, f) end f()", "stack overflow"),
        ("local function f() coroutine.wrap(f)() end f()", "stack overflow"),
        ("assert(loadstring('return ' .. ('{'):rep(1e5)))", "too many syntax levels"),
        (&format!("{deep} cjson.encode_max_depth(1e9) cjson.encode(t)"), "stack overflow"),
        ("cjson.decode_max_depth(1e9) cjson.decode(('['):rep(1e6))", "stack overflow"),
        ("cmsgpack.unpack(('\\145'):rep(1e6))", "Bad data format"),
        ("redis.sha1hex(unpack(cjson.decode('[' .. ('{},'):rep(7990) .. '1]')))", "ERR"),
    ] {
        let reply = run(client, body, false);
        assert!(reply.contains(error), "{body}: {reply}");
    }
    assert_eq!(run(client, "return #string.match(('a'):rep(5000), ('a?'):rep(5000))", false), "5000");
}

#[test]
fn lists_are_changed_as_by_luas_own_functions() {
    let body = "local t = {} for n = 1, 2000 do table.insert(t, 1, n) end table.sort(t)
        table.insert(t, 3, 'a') table.insert(t, 'z') table.insert(t, 3000, 'far')
        return table.concat({table.remove(t, 1), table.remove(t), select('#', table.remove(t, 2500)), t[3000], #t,
          table.concat(t, '', 1, 4)}, ' ')";
    assert_eq!(run(&mut node(&[]).connect(), body, false), "1 z 0 far 2000 2a34");
}
