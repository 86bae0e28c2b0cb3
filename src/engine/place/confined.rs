//! Tells whether a script is *confined*: its bytecode shows that it uses only its declared keys, whatever its arguments and the data.
//!
//! Only such a script may be overtaken in a pipeline (`waves.rs`). A function never counts as confined, as it may be replaced while
//! its call is on its way.
//!
//! A node also remembers which scripts have used undeclared keys. That proves nothing of the others, and only saves an attempt.

use super::distributed::runs_script;
use super::forwarded::{Form, Forwarded};
use crate::engine::table::command::{Command, Databases, flag};
use crate::engine::table::facts::Fact;
use crate::engine::table::needs::is_keyless;
use crate::engine::table::spec::{Begin, Find, KeySpec};
use crate::engine::table::uses::has_unnamed_keys;
use crate::engine::table::{self, rename};
use crate::script::{Argument, eval};
use crate::state::State;
use shoal_protocol::resp::{Args, OwnedArgs};

/// A longer script counts as not confined, as compiling it just for this check would cost too much.
const MAX_SOURCE_BYTES: usize = 64 << 10;

/// The calls of scripts and functions in a `request`.
pub(crate) fn scripts_of(request: &Forwarded) -> impl Iterator<Item = (&'static Command, Args<'_>)> {
    let all =
        request.parts.iter().filter(|part| part.form != Form::Memcached).flat_map(|part| &part.requests);
    all.filter_map(|args| Some((table::find(args.as_args()).ok()?.command, args.as_args())))
        .filter(|(command, _)| runs_script(command))
}

/// Whether the script that a request calls is confined.
pub(in crate::engine) fn is_confined(state: &State, command: &Command, args: Args) -> bool {
    let called = &args[1];
    if command.is(Fact::CallsFunction) || called.len() > MAX_SOURCE_BYTES {
        return false;
    }
    let has_source = !command.is(Fact::CallsDigest);
    let digest = if has_source { &eval::digest(called) } else { called };
    if let Some(known) = state.scripts.inspect(digest, eval::Source::is_confined).flatten() {
        return known;
    }
    let mut scripts = state.scripts.eval();
    let scripts = scripts.get_or_insert_default();
    if has_source && scripts.find(digest).is_none() && scripts.add(called, false).is_ok() {
        state.scripts.note_scripts(Some(scripts));
    }
    scripts.is_confined(digest, &|call| uses_only_declared_keys(state, call))
}

/// Whether a script's `call` of a command uses no other keys than elements of `KEYS`, whatever its unknown arguments are.
fn uses_only_declared_keys(state: &State, call: &[Argument]) -> bool {
    let words =
        call.iter().map(|argument| if let Argument::Text(text) = argument { *text } else { &b""[..] });
    let words = OwnedArgs::from_iter(words);
    let args = words.as_args();
    if call.is_empty() || !matches!(rename::resolve(state, args), Ok(None)) {
        return false;
    }
    let Some(command) = table::find_any_count(args).map(|row| row.command) else { return false };
    // A list of unknown length, as from `unpack`, may seem to exceed a fixed arity. Ignore the excess: a call that is
    // really too long fails without using any key.
    let args = args.first(usize::try_from(command.arity).map_or(args.len(), |arity| arity.min(args.len())));
    if table::find(args).is_err() {
        return false;
    }
    if command.keys.is_empty() {
        // Allow commands such as PING, PUBLISH and TIME. The arguments of other keyless ones may name a database or a
        // key.
        return is_keyless(command)
            && (command.is(Fact::Anywhere) || command.flags.has(flag::SIGNAL) || call.len() == 1);
    }
    let has_declared_keys = |spec: &KeySpec| {
        // Only fixed ranges can be checked. With other specs, the positions of the keys depend on the values of
        // arguments.
        let mut are_declared =
            matches!((spec.begin, spec.find), (Begin::Index(_), Find::Range { limit: 0, .. }));
        spec.visit(args, &mut |at| are_declared &= call.get(at) == Some(&Argument::Key));
        are_declared
    };
    command.databases == Databases::None
        && !has_unnamed_keys(command, args)
        && command.keys.iter().all(has_declared_keys)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    fn check(expected: bool, sources: &[&str]) {
        let state = State::new(Config::default(), 1, Default::default());
        for source in sources {
            let digest = eval::digest(source.as_bytes());
            for call in [[b"EVAL", source.as_bytes(), b"0"], [b"EVALSHA", &digest[..], b"0"]] {
                let call = OwnedArgs::from_iter(call);
                let command = table::find(call.as_args()).expect("a command").command;
                assert_eq!(is_confined(&state, command, call.as_args()), expected, "{source}");
            }
            assert!(state.scripts.eval().as_ref().is_some_and(|all| all.find(&digest).is_some()), "{source}");
        }
    }

    #[test]
    fn the_usual_scripts_of_locks_and_rate_limiters_are_confined() {
        check(
            true,
            &[
                "return ARGV[1]",
                "#!lua flags=no-writes\nreturn server.pcall('get', KEYS[1])",
                "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0",
                "local k = KEYS[1] local n = redis.call('INCR', k) if n == 1 then redis.call('EXPIRE', k, ARGV[1]) end",
                "local now = redis.call('TIME') redis.call('ZADD', KEYS[1], now[1] * 1000, ARGV[1] .. now[2])",
                "redis.call('PEXPIRE', KEYS[1], math.max(1, tonumber(ARGV[1] or 0)))",
                "redis.call('SETEX', KEYS[1], ARGV[1], cjson.encode(ARGV))",
                "local call = redis.call for i = 1, #KEYS do call('SET', KEYS[i], ARGV[i]) end",
                "local r = {} for i, key in ipairs(KEYS) do r[i] = redis.call('GET', key) end return r",
                "local one, other = unpack(KEYS) redis.call('RENAME', one, other)",
                "return {redis.call('DEL', unpack(KEYS)), redis.call('HSET', KEYS[1], unpack(ARGV))}",
                "local k = KEYS[2] or KEYS[1] while redis.call('LPOP', k) do end",
                "local function get() return redis.call('GET', KEYS[1]) end return get():upper()",
                "redis.call('PUBLISH', ARGV[1], cjson.encode({KEYS[1]})) return redis.status_reply('OK')",
            ],
        );
    }

    #[test]
    fn a_script_that_can_reach_another_key_is_not() {
        check(
            false,
            &[
                "redis.call()",
                "redis.call('GET', 'key')",
                "if ARGV[1] then redis.call('INCR', ARGV[1]) end return redis.call('INCR', KEYS[1])",
                "redis.call('GET', KEYS[1] .. ':more')",
                "redis.call('GET', ARGV[1] or KEYS[1])",
                "local a, k = ARGV[1], KEYS[1] k = a or k redis.call('GET', k)",
                "local k = KEYS[1] while k do k = redis.call('GET', k) end",
                "local k = KEYS[1] for i = 1, 2 do redis.call('GET', k) k = i end",
                "for i in ipairs(KEYS) do redis.call('GET', i) end",
                "for _, key in ipairs(ARGV) do redis.call('GET', key) end",
                "for _, key in ipairs(KEYS), ARGV, 0 do redis.call('GET', key) end",
                "redis.call('DEL', KEYS[1], unpack(ARGV))",
                "redis.call('MSET', KEYS[1], unpack(ARGV))",
                "redis.call(ARGV[1], KEYS[1])",
                "redis.call('OBJECT', ARGV[1], ARGV[2])",
                "redis.call('SORT', KEYS[1], ARGV[1], ARGV[2])",
                "redis.call('ZUNION', ARGV[1], KEYS[1], ARGV[2])",
                "redis.call('MOVE', KEYS[1], ARGV[1])",
                "redis.call('SELECT', 1) redis.call('GET', KEYS[1])",
                "redis.call('FLUSHALL')",
                "redis.call('RANDOMKEY')",
                "KEYS[1] = 'key' redis.call('GET', KEYS[1])",
                "table.insert(KEYS, 'key') redis.call('GET', KEYS[2])",
                "local _, t = ipairs(KEYS) t[1] = 'key' redis.call('GET', KEYS[1])",
                "local t = select(2, ipairs(KEYS)) t[1] = 'key' redis.call('GET', KEYS[1])",
                "local t = ({pairs(KEYS)})[2] t[1] = 'key' redis.call('GET', KEYS[1])",
                "local function f() return ipairs(KEYS) end local _, t = f() t[1] = 'key' redis.call('GET', KEYS[1])",
                "redis.call('RENAME', KEYS[1], tostring(ARGV[1]))",
                "local t = ARGV[1] and KEYS or {} t[1] = 'key' redis.call('GET', KEYS[1])",
                "local k = KEYS[1] local function f() k = 'key' end f() redis.call('GET', k)",
                "local function f(...) local k = KEYS[1] k = ... redis.call('GET', k) end f('key')",
                "local function f() return redis.call end f()('GET', 'key')",
                "local t = {redis.call} t[1]('GET', 'key')",
                "for _ in redis.call, 'GET', 'key' do end",
                "pcall(redis.call, 'GET', 'key')",
                "redis[ARGV[1]]('GET', 'key')",
                "_G.redis.call('GET', 'key')",
                "loadstring(ARGV[1])()",
            ],
        );
    }
}
