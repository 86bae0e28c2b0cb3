//! Wraps random commands into transactions and scripts, in the ways that make a cluster undo them and run them again.

use std::collections::BTreeSet;
use std::fmt::Write;

use fastrand::Rng;

use crate::commands::FAMILIES;
use crate::grammar::{Allowed, Reply, Row};
use crate::reference::Reference;

/// The words of a request.
pub type Words = Vec<Vec<u8>>;

/// A request, and how its reply is compared.
#[derive(Clone)]
pub struct Request {
    /// What is sent.
    pub words: Words,
    /// How the reply is compared, unless it consists of those of `parts`.
    pub reply: Reply,
    /// The requests whose replies EXEC or a script returns.
    pub parts: Vec<Request>,
}

/// Requests that are sent at once, on the connection to one node.
#[derive(Clone)]
pub struct Block {
    /// The index of the node.
    pub node: usize,
    /// The requests in order.
    pub requests: Vec<Request>,
}

/// Number of elements from which only parts of any value are saved for undoing, given the tuned limits.
const LARGE: usize = 40;

/// Lua that adds all keys of the database to the results, as a whole SCAN finds them.
const SCAN_ALL: &str = "do local cursor, seen, all = '0', {}, {} repeat \
    local page = redis.call('SCAN', cursor, 'COUNT', 7) cursor = page[1] \
    for _, key in ipairs(page[2]) do if not seen[key] then seen[key] = true all[#all + 1] = key end end \
    until cursor == '0' r[#r + 1] = all end";

impl Request {
    /// A request whose reply is compared as `reply` says.
    pub fn new(words: Words, reply: Reply) -> Request {
        Request { words, reply, parts: Vec::new() }
    }

    /// The request with the words of `line`, whose reply is compared byte for byte.
    pub fn of(line: &str) -> Request {
        Request::new(line.split(' ').map(Vec::from).collect(), Reply::Exact)
    }
}

/// Whether `word` is one of the names that the grammar has for keys.
pub fn is_key(word: &[u8]) -> bool {
    matches!(word.strip_prefix(b"{t}").unwrap_or(word), [kind, b'1'..=b'3'] if b"sbhltzgpxyjf".contains(kind))
}

fn lua_arguments(words: &Words) -> String {
    let quoted = |word: &Vec<u8>| {
        let mut text = String::from("'");
        for byte in word {
            match byte {
                b'\'' | b'\\' | ..b' ' | b'\x7f'.. => write!(text, "\\{byte:03}").expect("memory"),
                _ => text.push(char::from(*byte)),
            }
        }
        text + "'"
    };
    words.iter().map(quoted).collect::<Vec<_>>().join(",")
}

/// What the blocks of a sequence are drawn from.
struct Source<'a> {
    rng: Rng,
    allowed: Allowed<'a>,
    /// The rows, each repeated to make it more likely.
    rows: Vec<&'static Row>,
    /// Whether all keys have one hash tag, so that scripts begin on a single partition.
    is_tagged: bool,
}

/// Draws a sequence from a few families and the rows that are `always` drawn, mostly of the commands named in `favoured`.
pub fn draw(seed: u64, allowed: Allowed, favoured: &BTreeSet<String>, always: &[&'static Row]) -> Vec<Block> {
    let mut rng = Rng::with_seed(seed);
    let is_data = |name: &str| !["script", "transaction", "key"].contains(&name);
    let has_rows = |parts: &[&[Row]]| parts.iter().copied().flatten().any(allowed.row);
    let mut families: Vec<_> = FAMILIES.iter().filter(|(name, all)| is_data(name) && has_rows(all)).collect();
    rng.shuffle(&mut families);
    families.truncate(rng.usize(1..3));
    let with_keys = rng.bool();
    families.extend(FAMILIES.iter().filter(|(name, _)| with_keys && *name == "key"));
    let rows = families.iter().flat_map(|(_, parts)| parts.iter().copied().flatten());
    let often = |row: &'static Row| {
        let is_favoured = favoured.contains(&row.name.to_lowercase().replace(' ', "|"));
        std::iter::repeat_n(
            row,
            if is_favoured { 3 * row.weight.clamp(2, 8) } else { row.weight.min(8) } as usize,
        )
    };
    let mut rows: Vec<_> = rows.filter(|row| (allowed.row)(row)).flat_map(often).collect();
    let share = 1 + rows.len() / 4 / always.len().max(1);
    rows.extend(always.repeat(share).into_iter().filter(|row| (allowed.row)(row)));
    let mut source = Source { is_tagged: rng.u8(..3) == 0, rng, allowed, rows };

    let select = Request::of(if source.rng.u8(..4) == 0 { "SELECT 1" } else { "SELECT 0" });
    let mut blocks: Vec<Block> = (0..3).map(|node| Block { node, requests: vec![select.clone()] }).collect();
    if source.rng.u8(..3) > 0 {
        let large = families.iter().flat_map(|(family, _)| large_values(family, allowed));
        blocks.push(Block { node: 0, requests: large.map(|line| source.tag(Request::of(&line))).collect() });
    }
    for _ in 0..if source.rows.is_empty() { 0 } else { source.rng.usize(15..45) } {
        let requests = match source.rng.u8(..10) {
            0 => source.command(false),
            1..4 => source.transaction(),
            _ => vec![source.script()],
        };
        blocks.push(Block { node: source.rng.usize(..3), requests });
    }
    blocks
}

/// The requests that give two keys of a family large values, with members that the grammar draws.
fn large_values(family: &str, allowed: Allowed) -> Vec<String> {
    let member = |i: usize| ["a", "b", "c", "1", "2", "3"].get(i / 7).filter(|_| i.is_multiple_of(7));
    let member = |i: usize| member(i).map_or(format!("m{i}"), ToString::to_string);
    let all = |each: &dyn Fn(usize) -> String| (0..LARGE).map(each).collect::<Vec<_>>().join(" ");
    let of_key = |n: usize| match family {
        "string" => vec![format!("SET s{n} {}", "0123456789".repeat(500 * n * n))],
        "bitmap" => vec![format!("SET b{n} {}", "0123456789".repeat(500 * n * n))],
        "list" => vec![format!("RPUSH l{n} {}", all(&member))],
        "set" => vec![format!("SADD t{n} {}", all(&member))],
        "hash" => {
            let expire = format!("HPEXPIREAT h{n} 4000000000000 FIELDS 3 a 1 m5");
            let expires = allowed.against != Reference::Redis7;
            let set = format!("HSET h{n} {}", all(&|i| format!("{} {i}", member(i))));
            [set].into_iter().chain(expires.then_some(expire)).collect()
        }
        "sorted_set" => vec![
            format!("ZADD z{n} {}", all(&|i| format!("{} {}", i as f64 / 4.0 - 3.0, member(i)))),
            format!("ZADD y{n} {}", all(&|i| format!("0 {}", member(i)))),
        ],
        "geo" => vec![format!("GEOADD g{n} {}", all(&|i| format!("{}.{i} {n}.{i}1 {}", i % 9, member(i))))],
        "hyperloglog" => vec![format!("PFADD p{n} {}", all(&member)), format!("PFDEBUG TODENSE p{n}")],
        "stream" => (0..LARGE)
            .map(|i| format!("XADD x{n} {}-{} a {i}", 1 + i / 3, i % 3))
            .chain([
                format!("XGROUP CREATE x{n} g1 0"),
                format!("XGROUP CREATE x{n} g2 3"),
                format!("XREADGROUP GROUP g1 c1 COUNT 25 STREAMS x{n} >"),
                format!("XREADGROUP GROUP g2 c2 COUNT 5 STREAMS x{n} >"),
            ])
            .collect(),
        _ => Vec::new(),
    };
    (1..=2).flat_map(of_key).collect()
}

impl Source<'_> {
    fn tag(&self, mut request: Request) -> Request {
        for word in request.words.iter_mut().filter(|word| self.is_tagged && is_key(word)) {
            word.splice(..0, *b"{t}");
        }
        // These stand for what a server has given out for the request's key.
        let key = request.words.get(1).cloned().unwrap_or_default();
        for word in request.words.iter_mut().filter(|word| matches!(&word[..], b"$version" | b"$handle")) {
            word.extend(&key);
        }
        request
    }

    /// A command, and another that deletes its key if each server chooses the contents; nothing if the command would
    /// block but not `may_block`.
    fn command(&mut self, may_block: bool) -> Vec<Request> {
        let row = self.rows[self.rng.usize(..self.rows.len())];
        let words = row.draw(&mut self.rng, self.allowed);
        let blocks = ["BL", "BR", "BZ"].iter().any(|start| row.name.starts_with(start))
            || words.iter().any(|word| word.eq_ignore_ascii_case(b"block"));
        if blocks && !may_block {
            return Vec::new();
        }
        let key = words.get(1).filter(|_| row.chooses);
        let delete = key.map(|key| Request::new(vec![b"DEL".to_vec(), key.clone()], Reply::Exact));
        [Request::new(words, row.reply)].into_iter().chain(delete).map(|request| self.tag(request)).collect()
    }

    fn transaction(&mut self) -> Vec<Request> {
        let mut parts = Vec::new();
        for _ in 0..self.rng.usize(1..7) {
            parts.extend(if self.rng.u8(..5) == 0 { vec![self.script()] } else { self.command(true) });
        }
        let mut requests = Vec::new();
        if self.rng.u8(..3) == 0 {
            let keys = parts.iter().flat_map(|part| &part.words).filter(|word| is_key(word));
            let words = [b"WATCH".to_vec(), b"other".to_vec()].into_iter().chain(keys.cloned());
            let watch = Request::new(words.collect(), Reply::Exact);
            // Nothing is removed here: a node takes the removal of one key in 256 for that of a watched one.
            let key = String::from_utf8_lossy(&watch.words[self.rng.usize(1..watch.words.len())]);
            let name = ["SETNX", "EXPIRE", "EXISTS", "EXISTS"][self.rng.usize(..4)];
            let change = Request::of(&format!("{name} {key} 5000000"));
            requests.extend([watch, change]);
        }
        requests.push(Request::of("MULTI"));
        requests.extend(parts.iter().map(|part| Request::new(part.words.clone(), Reply::Exact)));
        requests.push(Request { parts, ..Request::of("EXEC") });
        requests
    }

    fn script(&mut self) -> Request {
        let (mut lua, mut parts, mut keys) = (String::from("local r = {}\n"), Vec::new(), Vec::new());
        let other = format!("other{}", self.rng.u8(..8));
        let fails = format!("redis.call('INCRBY', '{other}', 'x')\n");
        // The failure is only queued, so what follows runs on other nodes, is undone, and does not run again.
        let is_doomed = self.rng.u8(..4) == 0;
        if is_doomed {
            lua += &format!("local found = redis.call('EXISTS', '{other}')\n{fails}");
        }
        for _ in 0..self.rng.usize(1..7) {
            // 7.0 refuses blocking commands in scripts.
            let mut commands = self.command(self.allowed.against != Reference::Redis7);
            commands.truncate(if is_doomed { 1 } else { 2 });
            for command in commands {
                keys.extend(command.words.iter().filter(|word| is_key(word)).cloned());
                let how = if self.rng.u8(..4) == 0 && !is_doomed { "call" } else { "pcall" };
                let call = format!("redis.{how}({})\n", lua_arguments(&command.words));
                if is_doomed || self.rng.u8(..3) > 0 {
                    lua += "r[#r + 1] = ";
                    parts.push(command);
                }
                lua += &call;
            }
        }
        match self.rng.u8(..10) {
            0..4 => lua += &format!("redis.call('INCR', '{other}')\n"),
            4 | 5 => lua += &fails,
            6 => {
                lua += SCAN_ALL;
                parts.push(Request { reply: Reply::Unordered, ..Request::of("KEYS *") });
            }
            _ => {}
        }
        keys.truncate([0, 1, usize::MAX, usize::MAX][self.rng.usize(..4)]);
        let words = ["EVAL".into(), lua + " return r", keys.len().to_string()].map(String::into_bytes);
        Request { words: words.into_iter().chain(keys).collect(), reply: Reply::Exact, parts }
    }
}
