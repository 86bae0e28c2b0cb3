//! Sends a sequence of requests to two servers and finds the first reply that differs.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::io;
use std::time::{Duration, Instant};

use fastrand::Rng;
use shoal_testkit::notation::word;
use shoal_testkit::resp::{Client, PATIENCE, encode};
use shoal_testkit::{Server, Value};

use crate::commands::FAMILIES;
use crate::grammar::{Allowed, Reply, Row};
use crate::judge::agree;
use crate::known::{can_restore, unpacked_before};
use crate::newer;
use crate::reference::Reference;

/// Two servers. The replies of `reference` are correct by definition.
pub struct Pair {
    /// Which server `reference` is.
    pub against: Reference,
    /// The server to compare with.
    pub reference: Server,
    /// The server under test.
    pub subject: Server,
}

/// A request on one of the connections.
#[derive(Clone, Debug)]
pub struct Step {
    connection: usize,
    row: &'static Row,
    request: Vec<Vec<u8>>,
}

impl Step {
    /// Whether nothing has to be checked or reverted between this request and the next one.
    fn is_plain(&self, against: Reference) -> bool {
        // Valkey 9.1 never answers a request that does not fit into its first read if one before it blocks.
        let stalls = against == Reference::Valkey9 && self.request.iter().any(|word| word.len() > 1000);
        !stalls
            && !self.row.chooses
            && !matches!(self.row.reply, Reply::Scan(_))
            && !self.is_refused_in_multi()
    }

    /// Whether a transaction rejects the request and is aborted, as since Valkey 9 but not before.
    fn is_refused_in_multi(&self) -> bool {
        matches!(self.row.name, "MULTI" | "WATCH")
    }
}

/// A sequence of requests and the protocol version in which it is sent.
#[derive(Clone, Debug)]
pub struct Sequence {
    /// 2 or 3.
    pub resp: u8,
    /// The requests in order.
    pub steps: Vec<Step>,
}

/// The first difference between the servers.
#[derive(Clone, Debug)]
pub struct Difference {
    /// The index of the step; the length of the sequence if only the final contents differ.
    pub at: usize,
    /// The request whose replies differ.
    pub request: Vec<Vec<u8>>,
    /// The reply of the reference server.
    pub reference: Value,
    /// The reply of the server under test.
    pub subject: Value,
}

impl Difference {
    /// A text that classifies the difference: equal texts are assumed to have the same cause.
    pub fn kind(&self) -> String {
        let name: Vec<_> =
            self.request.iter().take(2).map(|w| String::from_utf8_lossy(w).to_uppercase()).collect();
        let subcommands = ["OBJECT", "XGROUP", "XINFO", "SCRIPT", "DEBUG"];
        let name = if subcommands.contains(&name[0].as_str()) { name.join(" ") } else { name[0].clone() };
        format!("{name}: {} for {}", self.subject.sort(), self.reference.sort())
    }
}

/// The type of a reply in a word, or its text if that matters.
trait Sort {
    fn sort(&self) -> String;
}

impl Sort for Value {
    fn sort(&self) -> String {
        match self {
            Value::Error(text) => String::from_utf8_lossy(text).chars().take(40).collect(),
            Value::Simple(text) => String::from_utf8_lossy(text).into_owned(),
            other => {
                let name = format!("{other:?}");
                name.split(['(', '{', ' ']).next().unwrap_or_default().to_string()
            }
        }
    }
}

/// The connections of a sequence and their names in reports.
const CONNECTIONS: [&str; 3] = ["", "b", "c"];

/// The index of the connection for blocking requests.
const WAITER: usize = 2;

/// Number of steps after which a blocking request is ended.
const WAITED: usize = 8;

/// Low limits, set in both servers, so that a few elements change the encoding of a collection.
pub const TUNING: &[(&str, &str)] = &[
    ("hash-max-listpack-entries", "6"),
    ("hash-max-listpack-value", "20"),
    ("set-max-intset-entries", "6"),
    ("zset-max-listpack-entries", "6"),
    ("zset-max-listpack-value", "20"),
    ("list-max-listpack-size", "4"),
    ("stream-node-max-entries", "3"),
];

impl Pair {
    /// Configures both servers in the same way; returns the names of the limits that one of them does not
    /// support.
    pub fn tune(&self) -> io::Result<Vec<&'static str>> {
        let mut left_alone = Vec::new();
        for (name, value) in TUNING {
            let refused = |server: &Server| -> io::Result<bool> {
                Ok(server.connect().call(&["CONFIG", "SET", name, value])?.is_error())
            };
            if refused(&self.reference)? || refused(&self.subject)? {
                left_alone.push(*name);
            }
        }
        Ok(left_alone)
    }

    /// The commands that both servers have, in lower case.
    pub fn commands(&self) -> io::Result<BTreeSet<String>> {
        let of = |server: &Server| -> io::Result<BTreeSet<String>> {
            let reply = server.connect().call(&["COMMAND", "LIST"])?;
            let names =
                reply.items().iter().filter_map(|v| Some(String::from_utf8_lossy(v.text()?).to_lowercase()));
            Ok(names.collect())
        };
        Ok(of(&self.reference)?.intersection(&of(&self.subject)?).cloned().collect())
    }

    /// Sends `sequence` to both servers after emptying them.
    pub fn play(&self, sequence: &Sequence) -> io::Result<Option<Difference>> {
        let mut players = Vec::new();
        for server in [&self.reference, &self.subject] {
            players.push(Player::new(server, sequence.resp)?);
        }
        let [reference, subject] = players.as_mut_slice() else { unreachable!("two were pushed") };
        let mut queues = [const { None }; CONNECTIONS.len()];
        let (mut at, mut waiting) = (0, None);
        while let Some(step) = sequence.steps.get(at) {
            if step.connection == WAITER {
                if waiting.is_none() {
                    reference.begin_wait(step)?;
                    subject.begin_wait(step)?;
                    waiting = Some(at);
                }
                at += 1;
                continue;
            }
            let queue: &mut Option<Vec<&Step>> = &mut queues[step.connection];
            let scan = match step.row.reply {
                Reply::Scan(cursor) if queue.is_none() => Some(cursor),
                _ => None,
            };
            // A key whose contents each server chooses cannot be deleted before EXEC, or before a request that waits
            // sees it.
            let would_show = step.row.chooses && (queue.is_some() || waiting.is_some());
            if would_show || queue.is_some() && step.is_refused_in_multi() {
                at += 1;
                continue;
            }
            let rest = &sequence.steps[at..];
            let together = rest
                .iter()
                .take_while(|s| s.connection == step.connection && s.is_plain(self.against))
                .count();
            let batch = &rest[..together.max(1)];
            reference.send(batch)?;
            let sent = subject.send(batch);
            for step in batch {
                let left = reference.reply(step, scan)?;
                let right = sent.as_ref().map_err(|e| io::Error::new(e.kind(), e.to_string()));
                let right = right.and_then(|()| subject.reply(step, scan)).unwrap_or_else(lost);
                let passed_by = unpacked_before(&|name| sequence.has(name), &step.request, &left, &right);
                if !same(self.against, step, scan.is_some(), queue, &left, &right) && !passed_by {
                    let request = step.request.clone();
                    return Ok(Some(Difference { at, request, reference: left, subject: right }));
                }
                // A known difference after which the servers hold different data.
                if matches!(left, Value::Simple(_)) && right.is_error() {
                    return Ok(None);
                }
                at += 1;
            }
            if let (true, [_, key, ..]) = (step.row.chooses, step.request.as_slice()) {
                reference.undo(step.connection, key)?;
                subject.undo(step.connection, key)?;
            }
            if let Some(began) = waiting.take_if(|began| at >= *began + WAITED)
                && let Some(difference) = end_wait(self.against, reference, subject, sequence, began, at - 1)?
            {
                return Ok(Some(difference));
            }
        }
        if let Some(began) = waiting
            && let Some(difference) = end_wait(self.against, reference, subject, sequence, began, at - 1)?
        {
            return Ok(Some(difference));
        }
        compare_contents(self.against, reference, subject, sequence)
    }
}

/// Compares the replies, by step `at`, to the blocking request sent in step `began`.
fn end_wait(
    against: Reference,
    reference: &mut Player,
    subject: &mut Player,
    sequence: &Sequence,
    began: usize,
    at: usize,
) -> io::Result<Option<Difference>> {
    let step = &sequence.steps[began];
    let left = reference.end_wait()?;
    let right = subject.end_wait().unwrap_or_else(lost);
    let same = agree(against, &step.request, step.row.reply, &left, &right);
    let request = step.request.clone();
    Ok((!same).then_some(Difference { at, request, reference: left, subject: right }))
}

/// Whether the replies to `step` are equivalent; updates `queue`, the requests queued on its connection since
/// MULTI.
fn same<'a>(
    against: Reference,
    step: &'a Step,
    whole_scan: bool,
    queue: &mut Option<Vec<&'a Step>>,
    left: &Value,
    right: &Value,
) -> bool {
    let is = |name: &str| step.request[0].eq_ignore_ascii_case(name.as_bytes());
    match (left, &mut *queue) {
        (Value::Array(a), Some(steps)) if is("EXEC") => {
            let b = right.items();
            let each = |(step, (a, b)): (&&Step, (&Value, &Value))| {
                agree(against, &step.request, step.row.reply, a, b)
            };
            let same = a.len() == b.len() && steps.iter().zip(a.iter().zip(b)).all(each);
            *queue = None;
            return same;
        }
        (Value::Simple(t), Some(steps)) if t == b"QUEUED" => steps.push(step),
        (Value::Simple(_), None) if is("MULTI") => *queue = Some(Vec::new()),
        (Value::Error(text), Some(_)) if !text.starts_with(b"EXECABORT") => {}
        (_, Some(_)) if is("EXEC") || is("DISCARD") => *queue = None,
        _ => {}
    }
    let how = if whole_scan { Reply::Unordered } else { step.row.reply };
    agree(against, &step.request, how, left, right)
}

/// Represents a broken connection as a reply.
fn lost(error: io::Error) -> Value {
    Value::Error(format!("(no reply: {error})").into())
}

/// The connections to one server during a sequence.
struct Player {
    connections: Vec<Client>,
    /// The client id of the connection for blocking requests.
    waiter_id: String,
    /// The immediate reply to the blocking request, if there was one.
    heard: Option<Value>,
    /// A separate connection that inspects the final contents.
    observer: Client,
}

impl Player {
    fn new(server: &Server, resp: u8) -> io::Result<Player> {
        let mut observer = Client::connect(server.resp_addr())?;
        observer.line("FLUSHALL")?;
        observer.line("SCRIPT FLUSH")?;
        observer.line("FUNCTION FLUSH")?;
        let connect = |_| Client::connect_resp(server.resp_addr(), resp);
        let mut connections = CONNECTIONS.iter().map(connect).collect::<io::Result<Vec<_>>>()?;
        let waiter_id = connections[WAITER].line("CLIENT ID")?.int().unwrap_or_default().to_string();
        Ok(Player { connections, waiter_id, heard: None, observer })
    }

    /// Sends a blocking request and waits until it blocks or is answered.
    fn begin_wait(&mut self, step: &Step) -> io::Result<()> {
        let Player { connections, waiter_id, heard, observer } = self;
        connections[WAITER].send(&step.request)?;
        let deadline = Instant::now() + PATIENCE;
        while Instant::now() < deadline {
            let list = observer.call(&["CLIENT", "LIST", "ID", waiter_id])?;
            let text = String::from_utf8_lossy(list.text().unwrap_or_default()).into_owned();
            let flags = text.split(' ').find_map(|word| word.strip_prefix("flags="));
            if flags.is_some_and(|flags| flags.contains('b')) {
                return Ok(());
            }
            *heard = connections[WAITER].recv_within(Duration::from_millis(1))?;
            if heard.is_some() {
                return Ok(());
            }
        }
        Err(io::Error::new(io::ErrorKind::TimedOut, "a request neither waits nor is answered"))
    }

    /// Unblocks the blocking request if necessary and returns its reply.
    fn end_wait(&mut self) -> io::Result<Value> {
        match self.heard.take() {
            Some(reply) => Ok(reply),
            None => {
                self.observer.call(&["CLIENT", "UNBLOCK", &self.waiter_id])?;
                self.connections[WAITER].recv()
            }
        }
    }

    /// Sends requests, all on the same connection.
    fn send(&mut self, steps: &[Step]) -> io::Result<()> {
        let wire: Vec<u8> = steps.iter().flat_map(|step| encode(&step.request)).collect();
        self.connections[steps[0].connection].send_raw(&wire)
    }

    /// The reply to a request; if the index of its cursor is given, the combined replies of the whole scan.
    fn reply(&mut self, step: &Step, cursor: Option<usize>) -> io::Result<Value> {
        let client = &mut self.connections[step.connection];
        let mut reply = client.recv()?;
        let Some(place) = cursor else { return Ok(reply) };
        let mut request = step.request.clone();
        let mut found = BTreeSet::new();
        for _ in 0..10_000 {
            let [next, items] = reply.items() else { return Ok(reply) };
            // Pairs are kept together, so that fields are not confused with values.
            let singles = [&b"scan"[..], b"sscan", b"novalues", b"noscores"];
            let pairs = !request.iter().any(|word| singles.iter().any(|one| word.eq_ignore_ascii_case(one)));
            for item in items.items().chunks(if pairs { 2 } else { 1 }) {
                found.insert(Value::Array(item.to_vec()));
            }
            match next.text() {
                Some(b"0") => return Ok(Value::Array(found.into_iter().collect())),
                Some(next) if request.len() > place => request[place] = next.to_vec(),
                _ => return Ok(reply),
            }
            reply = client.call(&request)?;
        }
        Ok(Value::Error(b"(the iteration does not end)".to_vec()))
    }

    fn undo(&mut self, connection: usize, key: &[u8]) -> io::Result<()> {
        self.connections[connection].call(&[b"DEL", key]).map(drop)
    }
}

/// Compares the final contents of the servers: keys, types, encodings, values, expiries.
fn compare_contents(
    against: Reference,
    reference: &mut Player,
    subject: &mut Player,
    sequence: &Sequence,
) -> io::Result<Option<Difference>> {
    let (at, ran) = (sequence.steps.len(), |name: &str| sequence.has(name));
    let differ = |reference: &mut Player,
                  subject: &mut Player,
                  request: &[&[u8]],
                  how: Reply|
     -> io::Result<(Value, Option<Difference>)> {
        let left = reference.observer.call(request)?;
        let right = subject.observer.call(request).unwrap_or_else(lost);
        let request: Vec<Vec<u8>> = request.iter().map(|w| w.to_vec()).collect();
        let same =
            agree(against, &request, how, &left, &right) || unpacked_before(&ran, &request, &left, &right);
        Ok((left.clone(), (!same).then_some(Difference { at, request, reference: left, subject: right })))
    };
    for db in ["0", "1", "2", "15"] {
        differ(reference, subject, &[b"SELECT", db.as_bytes()], Reply::Exact)?;
        let (keys, difference) = differ(reference, subject, &[b"KEYS", b"*"], Reply::Unordered)?;
        if difference.is_some() {
            return Ok(difference);
        }
        for key in keys.items().iter().filter_map(Value::text) {
            let (kind, difference) = differ(reference, subject, &[b"TYPE", key], Reply::Exact)?;
            if difference.is_some() {
                return Ok(difference);
            }
            let content = content(against, kind.text().unwrap_or_default(), key);
            let checks: [Check; 2] =
                [(vec![b"OBJECT", b"ENCODING", key], Reply::Exact), (vec![b"PTTL", key], Reply::Near(2000))];
            for (request, how) in content.iter().chain(&checks) {
                if let (_, Some(difference)) = differ(reference, subject, request, *how)? {
                    return Ok(Some(difference));
                }
            }
            if let Some(difference) = compare_copies(against, reference, subject, key, &content, at)? {
                return Ok(Some(difference));
            }
        }
    }
    Ok(None)
}

/// A request, and how its replies are compared.
pub type Check<'a> = (Vec<&'a [u8]>, Reply);

/// The requests that show the value at `key`, which is of this `kind`.
pub fn content<'a>(against: Reference, kind: &[u8], key: &'a [u8]) -> Vec<Check<'a>> {
    let check = |line: &'a str, how| -> Check<'a> {
        (line.split(' ').map(|word| if word == "key" { key } else { word.as_bytes() }).collect(), how)
    };
    match kind {
        b"string" => vec![check("GET key", Reply::Exact)],
        b"list" => vec![check("LRANGE key 0 -1", Reply::Exact)],
        b"set" => vec![check("SMEMBERS key", Reply::Unordered)],
        b"hash" if against == Reference::Redis7 => vec![check("HGETALL key", Reply::Pairs)],
        b"hash" => vec![
            check("HGETALL key", Reply::Pairs),
            check("HPEXPIRETIME key FIELDS 4 a b c 1", Reply::Near(2000)),
        ],
        b"zset" => vec![check("ZRANGE key 0 -1 WITHSCORES", Reply::Exact)],
        b"ReJSON-RL" => vec![check("JSON.GET key", Reply::Exact)],
        b"MBbloom--" => vec![check("BF.DEBUG key", Reply::Exact), check("DUMP key", Reply::Exact)],
        b"stream" if key == newer::TIMED_KEY.as_bytes() => vec![check("XRANGE key - +", Reply::Shape)],
        b"stream" => vec![
            check("XRANGE key - +", Reply::Exact),
            check("XINFO GROUPS key", Reply::Exact),
            check("XINFO STREAM key FULL COUNT 0", Reply::Near(2000)),
        ],
        _ => Vec::new(),
    }
}

/// Replaces the value at `key` in each server by the DUMP of the other one, and compares it with what that had.
fn compare_copies(
    against: Reference,
    reference: &mut Player,
    subject: &mut Player,
    key: &[u8],
    content: &[Check],
    at: usize,
) -> io::Result<Option<Difference>> {
    let look = |player: &mut Player| -> Vec<Value> {
        content.iter().map(|(request, _)| player.observer.call(request).unwrap_or_else(lost)).collect()
    };
    let restore = |player: &mut Player, payload: &Value| {
        let request: [&[u8]; 5] = [b"RESTORE", key, b"0", payload.text().unwrap_or_default(), b"REPLACE"];
        match player.observer.call(&request).unwrap_or_else(lost) {
            refusal @ Value::Error(_) => vec![refusal; content.len()],
            _ => look(player),
        }
    };
    let (theirs, their_dump) = (look(reference), reference.observer.call(&[b"DUMP", key])?);
    let (ours, our_dump) = (look(subject), subject.observer.call(&[b"DUMP", key]).unwrap_or_else(lost));
    let mut ways = vec![("after RESTORE in the subject", theirs, restore(subject, &their_dump))];
    if can_restore(against, our_dump.text().unwrap_or_default()) {
        ways.push(("after RESTORE in the reference", restore(reference, &our_dump), ours));
    }
    for (way, left, right) in ways {
        for (((request, how), left), right) in content.iter().zip(left).zip(right) {
            let mut request: Vec<Vec<u8>> = request.iter().map(|w| w.to_vec()).collect();
            if !agree(against, &request, *how, &left, &right) {
                request.push(way.into());
                return Ok(Some(Difference { at, request, reference: left, subject: right }));
            }
        }
    }
    Ok(None)
}

impl Sequence {
    /// Draws a sequence.
    pub fn draw(seed: u64, allowed: Allowed) -> Sequence {
        let mut rng = Rng::with_seed(seed);
        let has_rows = |parts: &[&[Row]]| parts.iter().copied().flatten().any(allowed.row);
        let mut families: Vec<_> = FAMILIES.iter().filter(|(_, parts)| has_rows(parts)).collect();
        rng.shuffle(&mut families);
        families.truncate(rng.usize(1..4));
        // If a request changes several keys, 7.0 serves blocked clients in the order of the changes, 7.2 in
        // the order of the arguments.
        let at_once = families.iter().any(|(name, _)| ["transaction", "script"].contains(name));
        let rows: Vec<&'static Row> = families
            .iter()
            .flat_map(|(_, parts)| parts.iter().copied().flatten())
            .filter(|r| (allowed.row)(r) && !(at_once && r.waits))
            .collect();
        let total: u32 = rows.iter().map(|row| row.weight).sum();
        let mut steps = Vec::new();
        for _ in 0..if total == 0 { 0 } else { rng.usize(20..80) } {
            let mut ticket = rng.u32(..total);
            let row = rows.iter().find(|row| match ticket.checked_sub(row.weight) {
                Some(rest) => {
                    ticket = rest;
                    false
                }
                None => true,
            });
            let row = row.expect("the ticket is below the total of the weights");
            let connection = if row.waits { WAITER } else { usize::from(rng.u32(..6) == 0) };
            steps.push(Step { connection, row, request: row.draw(&mut rng, allowed) });
        }
        Sequence { resp: if rng.bool() { 2 } else { 3 }, steps }
    }

    /// Whether the sequence contains a command whose name begins with `name`, also in a script.
    fn has(&self, name: &str) -> bool {
        let is_it = |word: &Vec<u8>| word.to_ascii_lowercase().starts_with(name.as_bytes());
        self.steps.iter().any(|step| step.request.iter().any(is_it))
    }

    /// The sequence as a transcript, up to and including step `at`.
    pub fn text(&self, at: usize) -> String {
        let mut out = format!("RESP{}\n", self.resp);
        for step in self.steps.iter().take(at + 1) {
            let name = CONNECTIONS[step.connection];
            let words: Vec<String> = step.request.iter().map(|w| word(w)).collect();
            writeln!(out, "{name}> {}", words.join(" ")).expect("a String takes everything");
        }
        out
    }
}

/// The shortest sequence found that still shows a difference of the same kind as `found`.
///
/// Uses delta debugging: omits halves, then quarters, down to single steps, starting with empty servers each
/// time.
pub fn shrink(pair: &Pair, sequence: &Sequence, found: Difference) -> io::Result<(Sequence, Difference)> {
    let mut best = sequence.clone();
    best.steps.truncate(found.at + 1);
    let kind = found.kind();
    let mut difference = found;
    let mut chunk = best.steps.len().div_ceil(2).max(1);
    loop {
        let mut removed = false;
        let mut from = 0;
        while from < best.steps.len() {
            let mut shorter = best.clone();
            shorter.steps.drain(from..(from + chunk).min(best.steps.len()));
            match pair.play(&shorter)? {
                Some(d) if d.kind() == kind => {
                    shorter.steps.truncate(d.at + 1);
                    (best, difference, removed) = (shorter, d, true);
                }
                _ => from += chunk,
            }
        }
        match (chunk, removed) {
            (1, false) => return Ok((best, difference)),
            (1, true) => {}
            _ => chunk /= 2,
        }
    }
}
