//! Compares three nodes with one under random settings of named caches, with tags, versions and locks. No other server
//! has those, so the single node is the reference.
//!
//! Compared are the replies, the events of each key, and in the end all that the caches hold: values, lifetimes, tags,
//! locks, stale values and tombstones, and the copies at the replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use fastrand::Rng;
use shoal::internals::engine::table;
use shoal_testkit::resp::{Client, PATIENCE};
use shoal_testkit::{Server, Value, stalls};

use crate::blocks::{self, Block, Request, is_key};
use crate::cluster::{SHARDED, exchange, read_from, shown, three_nodes, transcript, tune};
use crate::derived::{self, TAGS};
use crate::grammar::{Allowed, Arg, Reply, Row, Type, row};
use crate::judge::equivalent;
use crate::play::content;
use crate::reference::Reference;

/// Selects each database that a sequence may have used.
pub const SELECTS: [&str; 4] = ["SELECT 0", "SELECT 1", "SELECT 2", "SELECT 15"];

/// The least time that changes a reply: a reader has so long to refill a stale value, and lifetimes may differ by as much.
const MARGIN: Duration = Duration::from_secs(1);
/// The machine is busy if [`stalls::watch`] measures this delay. It is less than a stall, as the delays of a sequence add up.
const BUSY: Duration = Duration::from_millis(50);

/// The values of each setting. Nothing ends or is evicted by itself during a sequence.
const SETTINGS: &[(&str, &[&str])] = &[
    ("ttl", &["0", "1000d", "1000d"]),
    ("sliding", &["no", "yes"]),
    ("tombstone", &["0", "1h", "1h"]),
    ("stale", &["0", "1h"]),
    ("keys", &["*", "*", "*1,*2", "!s*"]),
    ("maxmemory", &["0", "100mb"]),
    ("policy", &["default", "noeviction", "allkeys-lfu", "allkeys-adaptive"]),
    ("ack", &["default", "copy", "primary"]),
    ("read-from", &["default", "local", "primary"]),
    ("pipeline-order", &["default", "keys", "all"]),
    ("compression", &["default", "yes", "yes", "no"]),
    ("sharded", &["yes", "yes", "yes", "no"]),
    ("replicated", &["yes", "yes", "yes", "yes", "yes", "no"]),
];
/// The settings that say how a cache is reached, not what it does.
const ADDRESSES: &[&str] = &["name", "db", "port", "memcached-port", "state-server-port"];

/// The requests that show a key's lifetime, which a read may renew, and its stale value. Of two reads in a row, at most one is
/// asked to refill that.
const STALE_VALUES: &[&str] = &["PEXPIRETIME #", "GET #", "GET #"];
/// Those that show whether its lifetime is the cache's, and whether it has a tombstone. They overwrite it.
const LAST: &[&str] = &["EXPIRE # 100000 NX", "GET #", "GET #", "SET # 1", "EXISTS #"];

/// The grammar's own SET has no tags, as no reference has.
static TAGGED_SET: Row =
    row("SET", &[Arg::Key(Type::Str), Arg::Value, Arg::Word("TAGS"), Arg::Counted(&[Arg::Of(TAGS)])]);

/// The servers that are compared, and what is drawn for them.
pub struct Servers {
    single: Server,
    nodes: Vec<Server>,
    derived: Vec<&'static Row>,
}

/// The settings of the caches in databases 0 and 1, and the requests.
#[derive(Clone)]
pub struct Sequence {
    pub caches: [String; 2],
    resp: u8,
    pub blocks: Vec<Block>,
}

/// Something that the three nodes have done otherwise than the single one.
#[derive(Clone)]
pub struct Difference {
    /// Equal texts are assumed to have the same cause.
    pub kind: String,
    text: String,
}

impl Servers {
    /// Starts a single node and a cluster.
    pub fn start(binary: &Path) -> io::Result<Servers> {
        let single = Server::shoal(binary, &["--workers", "2", "--sharded", SHARDED])?;
        let nodes = three_nodes(binary)?;
        for server in nodes.iter().chain([&single]) {
            tune(server)?;
            assert!(!server.connect().line("CONFIG SET notify-keyspace-events KAmn")?.is_error());
        }
        let mut client = single.connect();
        client.line("CACHE SET c0 db=0")?;
        let info = client.line("CACHE INFO c0")?;
        // Its statistics are numbers.
        for pair in info.items().chunks(2).filter(|pair| pair[1].int().is_none()) {
            let name = String::from_utf8_lossy(pair[0].text().unwrap_or_default());
            let name = name.replace("key-patterns", "keys");
            let is_drawn = SETTINGS.iter().any(|(known, _)| *known == name);
            assert!(is_drawn || ADDRESSES.contains(&&*name), "SETTINGS lacks {name}");
        }
        let mut derived = derived::rows(&mut client)?;
        derived.push(&TAGGED_SET);
        Ok(Servers { single, nodes, derived })
    }

    /// Draws a sequence of the rows that are `chosen` for each reference.
    pub fn draw(&self, seed: u64, chosen: impl Fn(Reference, &Row) -> bool) -> Sequence {
        let mut rng = Rng::with_seed(!seed);
        let caches = [0, 1].map(|db| {
            let one =
                |(name, values): &(&str, &[&str])| format!(" {name}={}", values[rng.usize(..values.len())]);
            let mut settings: String = SETTINGS.iter().map(one).collect();
            for (setting, excluded, instead) in [
                ("ttl=0", "sliding=yes", "sliding=no"),
                ("replicated=no", "ack=copy", "ack=default"),
                ("replicated=no", "read-from=local", "read-from=default"),
                ("ack=primary", "read-from=local", "read-from=default"),
            ] {
                if settings.contains(setting) {
                    settings = settings.replace(excluded, instead);
                }
            }
            format!("CACHE SET c{db} db={db}{settings}")
        });
        let against = [Reference::Redis8, Reference::Valkey9][rng.usize(..2)];
        // A cluster has replicas to wait for, and a value that it sends between nodes gets the encoding that suits it.
        let allowed =
            |row: &Row| chosen(against, row) && !["WAIT", "WAITAOF", "OBJECT"].contains(&row.command());
        let several = table::all().filter(|row| row.only_key == 0).map(|row| row.command.name.to_string());
        let of_modules =
            crate::modules::ROWS.iter().flat_map(|row| std::iter::repeat_n(row, row.weight as usize));
        let always = if seed % 3 == 1 { &of_modules.collect() } else { &self.derived };
        let drawn = blocks::draw(seed, Allowed { against, row: &allowed }, &several.collect(), always);
        let mut blocks = Vec::new();
        for block in drawn {
            // The keys that are about to be used are given what the rules are about.
            let keys: Vec<_> =
                block.requests.iter().flat_map(|one| &one.words).filter(|word| is_key(word)).collect();
            if let Some(key) = rng.choice(keys).map(|key| String::from_utf8_lossy(key)) {
                let line = match rng.u8(..12) {
                    0 | 1 => Some(format!("DEL {key}")),
                    2 => Some(format!("PEXPIRE {key} 1")),
                    3 => Some(format!("EXPIRE {key} 100000")),
                    4 => Some(format!("TAG.SET {key} {}", TAGS[rng.usize(..TAGS.len())])),
                    5 => Some(format!("ITEM.LOCK {key} 100000000 CREATE")),
                    6 if rng.bool() => Some(format!("ASPNET.SET {key} cart 2000")),
                    _ => None,
                };
                blocks
                    .extend(line.map(|line| Block { node: block.node, requests: vec![Request::of(&line)] }));
            }
            blocks.push(block);
        }
        Sequence { caches, resp: 2 + (seed % 2) as u8, blocks }
    }

    /// The first difference that a sequence shows. It is played again only if it has outlasted [`MARGIN`] on a busy machine.
    pub fn find(&self, sequence: &Sequence) -> io::Result<Option<Difference>> {
        for _ in 1..stalls::RUNS {
            let began = Instant::now();
            let (found, delay) = stalls::watch(|| self.play(sequence));
            let Some(found) = found? else { return Ok(None) };
            if delay < BUSY || began.elapsed() < MARGIN {
                return Ok(Some(found));
            }
            stalls::report_repeat(&format!("a difference in {}", found.kind), delay);
        }
        self.play(sequence)
    }

    /// Reports a difference with the shortest sequence found for it in a limited time.
    pub fn report(&self, sequence: &Sequence, mut found: Difference) -> io::Result<String> {
        let (mut best, deadline) = (sequence.clone(), Instant::now() + Duration::from_secs(10));
        // The first three blocks select the database.
        let mut size = best.blocks.len() / 2;
        while size > 0 {
            let mut end = best.blocks.len();
            while end >= 3 + size && Instant::now() < deadline {
                let mut shorter = best.clone();
                shorter.blocks.drain(end - size..end);
                if let Some(again) = self.play(&shorter)?.filter(|again| again.kind == found.kind) {
                    (best, found) = (shorter, again);
                }
                end -= size;
            }
            size /= 2;
        }
        Ok(format!("{}\n{}{}", best.caches.join("\n"), transcript(&best.blocks), found.text))
    }

    /// The single node and the cluster, each as the three nodes that a sequence talks to.
    pub fn sides(&self) -> [[&Server; 3]; 2] {
        [[&self.single; 3], [0, 1, 2].map(|n| &self.nodes[n])]
    }

    fn play(&self, sequence: &Sequence) -> io::Result<Option<Difference>> {
        let [single, three] = self.sides();
        read_from(three[0], "local")?;
        let mut sides = [Side::new(single, sequence)?, Side::new(three, sequence)?];
        for block in &sequence.blocks {
            if let Some(found) = compare(&mut sides, block.node, &block.requests)? {
                return Ok(Some(found));
            }
            if block.requests.iter().any(|request| request.words[0] == b"PEXPIRE") {
                std::thread::sleep(Duration::from_millis(3));
            }
        }
        if let Some(found) = eventually(|| compare_events(&mut sides))? {
            return Ok(Some(found));
        }
        // KEYS ends stale values, so they are compared before it.
        if let Some(found) = compare(&mut sides, 0, &for_each_key(sequence, STALE_VALUES))? {
            return Ok(Some(found));
        }
        let contents = contents(&mut sides[0].clients[0])?;
        if let Some(found) = compare(&mut sides, 0, &contents)? {
            return Ok(Some(found));
        }
        read_from(three[0], "primary")?;
        for node in 0..3 {
            sides[1].clients[node].line("READONLY")?;
            if let Some(found) = eventually(|| compare(&mut sides, node, &contents))? {
                return Ok(Some(Difference { kind: format!("a copy: {}", found.kind), ..found }));
            }
            sides[1].clients[node].line("READWRITE")?;
        }
        compare(&mut sides, 0, &for_each_key(sequence, LAST))
    }
}

/// The connections to the single node or to the cluster, and what it has told.
pub struct Side {
    clients: Vec<Client>,
    subscriber: Client,
    /// The events so far, by channel.
    events: BTreeMap<String, Vec<String>>,
    /// The latest versions and handles, by the words that stand for them in requests.
    given: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl Side {
    /// Empties the servers, and sets their caches.
    pub fn new(servers: [&Server; 3], sequence: &Sequence) -> io::Result<Side> {
        let connect = |server: &&Server| Client::connect_resp(server.resp_addr(), sequence.resp);
        let mut clients = servers.iter().map(connect).collect::<io::Result<Vec<_>>>()?;
        for line in ["FLUSHALL", &sequence.caches[0], &sequence.caches[1]] {
            assert_eq!(clients[0].line(line)?.to_string(), "+OK", "{line}");
        }
        let mut subscriber = servers[0].connect();
        subscriber.line("PSUBSCRIBE __keyspace@*")?;
        Ok(Side { clients, subscriber, events: BTreeMap::new(), given: BTreeMap::new() })
    }

    pub fn exchange(&mut self, node: usize, requests: &[Request]) -> io::Result<Vec<Value>> {
        let mut own = requests.to_vec();
        for word in own.iter_mut().flat_map(|request| &mut request.words) {
            for (name, given) in &self.given {
                while let Some(at) = word.windows(name.len()).position(|part| part == name) {
                    word.splice(at..at + name.len(), given.iter().copied());
                }
            }
        }
        let mut replies = exchange(&mut self.clients[node], &own)?;
        requests.iter().zip(&mut replies).for_each(|(request, reply)| self.mask(request, reply));
        Ok(replies)
    }

    /// Takes what each server chooses out of a reply.
    fn mask(&mut self, request: &Request, reply: &mut Value) {
        let mut take = |name: &str, value: &mut Value| {
            let text = value.int().map(|number| number.to_string().into()).or(value.text().map(Vec::from));
            self.given.extend(text.map(|text| ([name.as_bytes(), &request.words[1]].concat(), text)));
            *value = Value::Int(0);
        };
        match (&*request.words[0], reply) {
            // A script's digest depends on the versions and handles in it.
            (_, Value::Error(text)) => {
                text.truncate(text.windows(9).position(|part| part == b" script: ").unwrap_or(text.len()));
            }
            (b"ITEM.GET", Value::Array(pair)) if pair.len() == 2 => take("$version", &mut pair[1]),
            (b"ITEM.LOCK", Value::Array(pair)) if pair.len() == 2 => take("$handle", &mut pair[1]),
            (b"ITEM.SET", version @ Value::Int(_)) => take("$version", version),
            // The last two are times.
            (name, Value::Array(locked)) if name.starts_with(b"ASPNET.") && locked.len() == 4 => {
                locked.truncate(2)
            }
            (b"ITEM.LOCKS", Value::Array(locks)) => {
                locks.iter_mut().for_each(|lock| *lock = lock.items()[0].clone());
            }
            // It counts keys that have expired, until each server gets to them.
            (b"DBSIZE", count @ Value::Int(_)) => *count = Value::Int(0),
            (_, Value::Array(replies)) => {
                request.parts.iter().zip(replies).for_each(|(part, reply)| self.mask(part, reply));
            }
            _ => {}
        }
    }
}

fn compare(sides: &mut [Side; 2], node: usize, requests: &[Request]) -> io::Result<Option<Difference>> {
    let [single, three] = sides.each_mut().map(|side| side.exchange(node, requests));
    let mut all = requests.iter().zip(single?).zip(three?);
    Ok(all.find_map(|((request, single), three)| difference(request, &single, &three)))
}

fn difference(request: &Request, single: &Value, three: &Value) -> Option<Difference> {
    let Request { words, reply: how, parts } = request;
    if !parts.is_empty() && [single, three].iter().all(|reply| reply.items().len() == parts.len()) {
        let mut all = parts.iter().zip(single.items()).zip(three.items());
        return all.find_map(|((part, single), three)| difference(part, single, three));
    }
    let text = || {
        let [single, three] = [single, three].map(Value::to_string);
        format!("  to: {:.1000}\n  one node:    {single:.500}\n  three nodes: {three:.500}\n", shown(words))
    };
    (!equivalent(*how, single, three)).then(|| Difference { kind: shown(&words[..1]), text: text() })
}

/// Compares the events that have arrived so far. Those of different keys have no order in a cluster.
fn compare_events(sides: &mut [Side; 2]) -> io::Result<Option<Difference>> {
    for side in sides.iter_mut() {
        while let Some(message) = side.subscriber.recv_within(Duration::from_millis(5))? {
            let [channel, event] = [2, 3].map(|at| message.items()[at].to_string());
            // Each server gets to a key that has expired in its own time.
            if !event.contains("expired") {
                side.events.entry(channel).or_default().push(event);
            }
        }
    }
    let [single, three] = sides.each_ref().map(|side| &side.events);
    let channel =
        single.keys().chain(three.keys()).find(|channel| single.get(*channel) != three.get(*channel));
    Ok(channel.map(|channel| {
        let [single, three] =
            [single, three].map(|all| all.get(channel).map(|all| all.join(" ")).unwrap_or_default());
        let text = format!("  events of {channel}\n  one node:    {single}\n  three nodes: {three}\n");
        Difference { kind: "events".into(), text }
    }))
}

/// The difference that `compare` still finds once events and copies have had time to arrive.
fn eventually(mut compare: impl FnMut() -> io::Result<Option<Difference>>) -> io::Result<Option<Difference>> {
    let deadline = Instant::now() + PATIENCE / 10;
    loop {
        let found = compare()?;
        if found.is_none() || Instant::now() > deadline {
            return Ok(found);
        }
    }
}

/// The requests that show all keys that the `single` node holds.
pub fn contents(single: &mut Client) -> io::Result<Vec<Request>> {
    let mut all = Vec::new();
    let unordered = |line: &str| Request { reply: Reply::Unordered, ..Request::of(line) };
    for select in SELECTS {
        single.line(select)?;
        all.extend([Request::of(select), unordered("KEYS *"), unordered("ITEM.LOCKS")]);
        all.extend(TAGS.iter().map(|tag| unordered(&format!("TAG.KEYS ANY {tag}"))));
        for key in single.line("KEYS *")?.items().iter().filter_map(Value::text) {
            // The lifetime comes first, as reading the value may renew it.
            let mut checks =
                vec![(vec![b"PEXPIRETIME", key], Reply::Near(10_000)), (vec![b"TAG.GET", key], Reply::Exact)];
            checks.extend(content(
                Reference::Redis8,
                single.call(&[b"TYPE", key])?.text().unwrap_or_default(),
                key,
            ));
            // A copy may not know when a consumer was last seen.
            checks.retain(|(words, _)| !words.contains(&&b"FULL"[..]));
            all.extend(
                checks
                    .into_iter()
                    .map(|(words, how)| Request::new(words.into_iter().map(Vec::from).collect(), how)),
            );
        }
    }
    Ok(all)
}

/// These `lines` for each key of a sequence in each cache, which takes the place of `#`.
fn for_each_key(sequence: &Sequence, lines: &[&str]) -> Vec<Request> {
    let requests = sequence.blocks.iter().flat_map(|block| &block.requests);
    let requests = requests.flat_map(|request| request.parts.iter().chain([request]));
    let keys: BTreeSet<_> = requests.flat_map(|request| &request.words).filter(|word| is_key(word)).collect();
    let mut all = Vec::new();
    for select in ["SELECT 0", "SELECT 1"] {
        all.push(Request::of(select));
        for key in keys.iter().map(|key| String::from_utf8_lossy(key)) {
            all.extend(lines.iter().map(|line| {
                let reply = if line.starts_with("PEXPIRETIME") { Reply::Near(10_000) } else { Reply::Exact };
                Request { reply, ..Request::of(&line.replace('#', &key)) }
            }));
        }
    }
    all
}
