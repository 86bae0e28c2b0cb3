//! The workloads: requests, the framing of their replies, and the performance bounds that Shoal must meet.

use fastrand::Rng;

use crate::collection::{self, Fill};

/// The protocols.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// RESP2.
    Resp,
    /// memcached's text protocol, classic and meta.
    Memcached,
}

/// The types of requests. Keys have 16 bytes and are drawn uniformly from the workload's key space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Op {
    /// Read a value.
    Get,
    /// Write a value.
    Set,
    /// Write a value that expires in a day.
    SetExpiring,
    /// Write a hash of five fields of 12 bytes.
    HsetFive,
    /// Increment a counter.
    Incr,
    /// Run a script on so many keys.
    Script { source: &'static str, keys: usize },
    /// Write ten values in a transaction.
    MultiTen,
    /// Watch a key, read it, and write it in a transaction.
    Watched,
    /// Write one of 1000 fields of a hash.
    Hset,
    /// Push 16 bytes to the head of a list.
    Lpush,
    /// Add one of 1000 members to a set.
    Sadd,
    /// Add one of 1000 members to a sorted set.
    Zadd,
    /// Read so many values at once.
    GetMany(usize),
    /// memcached's meta get.
    MetaGet,
    /// memcached's meta set.
    MetaSet,
    /// A request template; see [`collection::request`].
    Line(&'static str),
    /// Several templates for one key, which are sent together and count as one request.
    Lines(&'static [&'static str]),
    /// memcached's touch.
    Touch,
}

/// A row of the report.
#[derive(Clone, Copy, Debug)]
pub struct Workload {
    /// The name of the row.
    pub name: &'static str,
    /// The protocol.
    pub protocol: Protocol,
    /// The type of request.
    pub op: Op,
    /// Length of the values, in bytes.
    pub value: usize,
    /// Requests sent before the first reply is read.
    pub pipeline: usize,
    /// Number of distinct keys.
    pub keys: u64,
    /// Maximum CPU time per request of Shoal, relative to the floor.
    pub floor_bound: Option<f64>,
    /// Maximum CPU time per request of Shoal, relative to the server that the report compares it with.
    pub rival_bound: Option<f64>,
    /// Whether the workload is part of a quick run.
    pub quick: bool,
    /// The requests sent for each key beforehand.
    pub fill: &'static [Fill],
    /// How many batches a connection sends in one turn, if they take unusually long.
    pub batches: Option<usize>,
    /// Whether the keys are deleted and filled again before every round.
    pub changes: bool,
    /// The memory limit at which the least recently used keys are evicted, if any.
    pub memory_mb: Option<u64>,
}

/// Number of connections of a load.
pub const CONNECTIONS: usize = 50;
/// Number of keys in most workloads.
pub const KEYS: u64 = 100_000;

/// Defaults for workloads with RESP.
pub const RESP: Workload = Workload {
    name: "",
    protocol: Protocol::Resp,
    op: Op::Get,
    value: 64,
    pipeline: 1,
    keys: KEYS,
    floor_bound: None,
    rival_bound: None,
    quick: false,
    fill: &[],
    batches: None,
    changes: false,
    memory_mb: None,
};
const ONE: Workload = Workload { floor_bound: Some(1.10), rival_bound: Some(0.95), ..RESP };
const SIXTEEN: Workload = Workload { pipeline: 16, floor_bound: Some(2.1), rival_bound: Some(0.65), ..RESP };
/// Ten thousand collections that are filled from scratch in every round.
const COLLECTION: Workload =
    Workload { pipeline: 16, keys: 10_000, rival_bound: Some(0.60), changes: true, ..RESP };
const MEMCACHED: Workload = Workload { protocol: Protocol::Memcached, rival_bound: Some(0.95), ..RESP };
const MEMCACHED16: Workload = Workload { pipeline: 16, rival_bound: Some(0.75), ..MEMCACHED };

/// A script that increments a counter, starting at 1.
const COUNTER: Op = Op::Script {
    source: "local v = redis.call('get', KEYS[1])\nif v then return redis.call('incr', KEYS[1]) end\n\
             return redis.call('set', KEYS[1], 1)",
    keys: 1,
};

/// The script of a rate limiter, which counts the calls of a minute.
pub const RATE_LIMITER: Op = Op::Script {
    source: "local calls = redis.call('incr', KEYS[1])\n\
             if calls == 1 then redis.call('expire', KEYS[1], 60) end\nreturn calls",
    keys: 1,
};

/// The rows.
pub const WORKLOADS: &[Workload] = &[
    Workload { name: "GET", quick: true, ..ONE },
    Workload { name: "GET x16", quick: true, ..SIXTEEN },
    Workload { name: "SET", op: Op::Set, ..ONE },
    Workload { name: "SET x16", op: Op::Set, quick: true, ..SIXTEEN },
    Workload { name: "GET 16 KB", value: 16 * 1024, keys: 5_000, rival_bound: Some(1.0), ..RESP },
    Workload { name: "GET 16 KB x16", value: 16 * 1024, keys: 5_000, pipeline: 16, ..RESP },
    Workload { name: "MGET 10", op: Op::GetMany(10), ..RESP },
    Workload { name: "MGET 10 x16", op: Op::GetMany(10), pipeline: 16, ..RESP },
    Workload { name: "INCR", op: Op::Incr, ..RESP },
    Workload { name: "INCR x16", op: Op::Incr, pipeline: 16, ..RESP },
    Workload { name: "EVAL x16", op: COUNTER, pipeline: 16, rival_bound: Some(1.0), ..RESP },
    Workload { name: "rate limiter x16", op: RATE_LIMITER, pipeline: 16, ..RESP },
    Workload { name: "HSET", op: Op::Hset, pipeline: 1, rival_bound: None, ..COLLECTION },
    Workload { name: "HSET x16", op: Op::Hset, quick: true, ..COLLECTION },
    Workload { name: "LPUSH x16", op: Op::Lpush, ..COLLECTION },
    Workload { name: "SADD x16", op: Op::Sadd, ..COLLECTION },
    Workload { name: "ZADD x16", op: Op::Zadd, ..COLLECTION },
    Workload { name: "memcached get", ..MEMCACHED },
    Workload { name: "memcached get x16", quick: true, ..MEMCACHED16 },
    Workload { name: "memcached set", op: Op::Set, ..MEMCACHED },
    Workload { name: "memcached set x16", op: Op::Set, quick: true, ..MEMCACHED16 },
    Workload { name: "memcached mg", op: Op::MetaGet, ..MEMCACHED },
    Workload { name: "memcached mg x16", op: Op::MetaGet, ..MEMCACHED16 },
    Workload { name: "memcached ms", op: Op::MetaSet, ..MEMCACHED },
    Workload { name: "memcached ms x16", op: Op::MetaSet, ..MEMCACHED16 },
    Workload { name: "memcached get of 10", op: Op::GetMany(10), rival_bound: None, ..MEMCACHED },
    Workload { name: "memcached get of 10 x16", op: Op::GetMany(10), rival_bound: None, ..MEMCACHED16 },
];

impl Workload {
    /// The requests to send for each key beforehand, and how often.
    pub fn filling(&self) -> Vec<(u32, Workload)> {
        let filling = |op| Workload { op, pipeline: 16, ..*self };
        match self.op {
            Op::Get | Op::GetMany(_) | Op::MetaGet | Op::Watched | Op::Touch => vec![(1, filling(Op::Set))],
            _ => self.fill.iter().map(|&(times, line)| (times, filling(Op::Line(line)))).collect(),
        }
    }

    /// For a request of several commands, how many are sent before each wait for replies.
    pub fn exchanges(&self) -> Option<&'static [u64]> {
        match self.op {
            Op::MultiTen => Some(&[12]),
            Op::Watched => Some(&[1, 1, 3]),
            _ => None,
        }
    }

    /// The replies to a request that is sent in one piece.
    pub fn replies(&self) -> u64 {
        if let Op::Lines(lines) = self.op { lines.len() as u64 } else { 1 }
    }

    /// Appends a request for a key drawn from `rng`.
    pub fn request(&self, rng: &mut Rng, out: &mut Vec<u8>) {
        self.request_for(rng.u64(..self.keys), rng, out);
    }

    /// Appends a request for key number `key`.
    pub fn request_for(&self, key: u64, rng: &mut Rng, out: &mut Vec<u8>) {
        match self.protocol {
            Protocol::Resp => self.resp(key, rng, out),
            Protocol::Memcached => self.memcached(key, rng, out),
        }
    }

    fn resp(&self, key: u64, rng: &mut Rng, out: &mut Vec<u8>) {
        let (number, key) = (key, name(key));
        let drawn = |rng: &mut Rng| element(rng.u64(..1000));
        match self.op {
            Op::Get | Op::MetaGet => array(&[b"GET", &key], out),
            Op::Set | Op::MetaSet => {
                out.extend_from_slice(b"*3\r\n$3\r\nSET\r\n");
                bulk(&key, out);
                value_header(b'$', self.value, out);
                value(self.value, out);
                out.extend_from_slice(b"\r\n");
            }
            Op::SetExpiring => {
                out.extend_from_slice(b"*5\r\n$3\r\nSET\r\n");
                bulk(&key, out);
                value_header(b'$', self.value, out);
                value(self.value, out);
                out.extend_from_slice(b"\r\n$2\r\nEX\r\n$5\r\n86400\r\n");
            }
            Op::HsetFive => {
                out.extend_from_slice(b"*12\r\n");
                bulk(b"HSET", out);
                bulk(&key, out);
                for field in [b"field1", b"field2", b"field3", b"field4", b"field5"] {
                    bulk(field, out);
                    bulk(&key[4..], out);
                }
            }
            Op::Incr => array(&[b"INCR", &key], out),
            Op::Script { source, keys } => {
                value_header(b'*', 3 + keys, out);
                for word in [b"EVAL", source.as_bytes(), keys.to_string().as_bytes(), &key] {
                    bulk(word, out);
                }
                (1..keys).for_each(|_| bulk(&name(rng.u64(..self.keys)), out));
            }
            Op::MultiTen => {
                array(&[b"MULTI"], out);
                let set = Workload { op: Op::Set, ..*self };
                (0..10).for_each(|_| set.request(rng, out));
                array(&[b"EXEC"], out);
            }
            Op::Watched => {
                array(&[b"WATCH", &key], out);
                array(&[b"GET", &key], out);
                array(&[b"MULTI"], out);
                array(&[b"SET", &key, &b"x".repeat(self.value)], out);
                array(&[b"EXEC"], out);
            }
            Op::Hset => array(&[b"HSET", &key, &drawn(rng), b"value:0123456789"], out),
            Op::Lpush => array(&[b"LPUSH", &key, &drawn(rng)], out),
            Op::Sadd => array(&[b"SADD", &key, &drawn(rng)], out),
            Op::Zadd => {
                let score = rng.u32(..1_000_000).to_string();
                array(&[b"ZADD", &key, score.as_bytes(), &drawn(rng)], out);
            }
            Op::GetMany(count) => {
                value_header(b'*', 1 + count, out);
                bulk(b"MGET", out);
                bulk(&key, out);
                for _ in 1..count {
                    bulk(&name(rng.u64(..self.keys)), out);
                }
            }
            Op::Line(line) => collection::request(line, number, rng, out),
            Op::Lines(lines) => lines.iter().for_each(|line| collection::request(line, number, rng, out)),
            Op::Touch => array(&[b"EXPIRE", &key, b"86400"], out),
        }
    }

    fn memcached(&self, key: u64, rng: &mut Rng, out: &mut Vec<u8>) {
        let key = name(key);
        let text = |out: &mut Vec<u8>, before: &[u8], after: &[u8]| {
            out.extend_from_slice(before);
            out.extend_from_slice(&key);
            out.extend_from_slice(after);
        };
        match self.op {
            Op::GetMany(count) => {
                text(out, b"get ", b"");
                for _ in 1..count {
                    out.push(b' ');
                    out.extend_from_slice(&name(rng.u64(..self.keys)));
                }
            }
            Op::Touch => text(out, b"touch ", b" 86400"),
            Op::MetaGet => text(out, b"mg ", b" v"),
            Op::MetaSet => {
                text(out, b"ms ", format!(" {}\r\n", self.value).as_bytes());
                value(self.value, out);
            }
            Op::Set | Op::SetExpiring => {
                let time = if self.op == Op::Set { 0 } else { 86400 };
                text(out, b"set ", format!(" 0 {time} {}\r\n", self.value).as_bytes());
                value(self.value, out);
            }
            _ => text(out, b"get ", b""),
        }
        out.extend_from_slice(b"\r\n");
    }

    /// The constant reply of the floor, which is as long as that of a server with these keys.
    pub fn constant_reply(&self) -> Vec<u8> {
        let mut out = Vec::new();
        let one = |out: &mut Vec<u8>, header: &[u8]| {
            out.extend_from_slice(header);
            value(self.value, out);
            out.extend_from_slice(b"\r\n");
        };
        let resp = format!("${}\r\n", self.value).into_bytes();
        let classic = [&b"VALUE "[..], &name(0), format!(" 0 {}\r\n", self.value).as_bytes()].concat();
        match (self.protocol, self.op) {
            (Protocol::Resp, Op::Get | Op::MetaGet) => one(&mut out, &resp),
            (Protocol::Resp, Op::GetMany(count)) => {
                value_header(b'*', count, &mut out);
                (0..count).for_each(|_| one(&mut out, &resp));
            }
            (Protocol::Resp, Op::Set | Op::MetaSet) => out.extend_from_slice(b"+OK\r\n"),
            (Protocol::Resp, _) => out.extend_from_slice(b":1\r\n"),
            (Protocol::Memcached, Op::MetaGet) => one(&mut out, format!("VA {}\r\n", self.value).as_bytes()),
            (Protocol::Memcached, Op::MetaSet) => out.extend_from_slice(b"HD\r\n"),
            (Protocol::Memcached, Op::Set) => out.extend_from_slice(b"STORED\r\n"),
            (Protocol::Memcached, op) => {
                (0..if let Op::GetMany(count) = op { count } else { 1 })
                    .for_each(|_| one(&mut out, &classic));
                out.extend_from_slice(b"END\r\n");
            }
        }
        out
    }
}

/// The name of key number `n`: 16 bytes.
pub fn name(n: u64) -> [u8; 16] {
    number(*b"key:000000000000", n)
}

/// Element number `n` of a collection: 16 bytes.
pub fn element(n: u64) -> [u8; 16] {
    number(*b"element:00000000", n)
}

/// Overwrites the end of `text` with `n`.
pub fn number(mut text: [u8; 16], mut n: u64) -> [u8; 16] {
    for place in text.iter_mut().rev() {
        if n == 0 {
            break;
        }
        *place = b'0' + (n % 10) as u8;
        n /= 10;
    }
    text
}

fn value(len: usize, out: &mut Vec<u8>) {
    out.resize(out.len() + len, b'x');
}

fn value_header(kind: u8, n: usize, out: &mut Vec<u8>) {
    out.push(kind);
    out.extend_from_slice(n.to_string().as_bytes());
    out.extend_from_slice(b"\r\n");
}

fn bulk(text: &[u8], out: &mut Vec<u8>) {
    value_header(b'$', text.len(), out);
    out.extend_from_slice(text);
    out.extend_from_slice(b"\r\n");
}

/// Appends a request with these arguments.
pub fn array(args: &[&[u8]], out: &mut Vec<u8>) {
    value_header(b'*', args.len(), out);
    args.iter().for_each(|arg| bulk(arg, out));
}

/// The state of the first reply in `input`.
#[derive(Debug, PartialEq, Eq)]
pub enum Reply {
    /// A complete reply of this length.
    Whole(usize),
    /// An incomplete reply.
    Partial,
    /// An error or a miss, which means that the servers are not doing the same work.
    Wrong,
}

impl Protocol {
    /// Finds the end of the first reply in `input`.
    pub fn reply(self, input: &[u8]) -> Reply {
        match self {
            Protocol::Resp => resp_reply(input),
            Protocol::Memcached => memcached_reply(input),
        }
    }
}

fn resp_reply(input: &[u8]) -> Reply {
    let Some(end) = line(input) else { return Reply::Partial };
    match input[0] {
        b'+' | b':' => Reply::Whole(end),
        b'$' if input[1] != b'-' => {
            let total = end + decimal(&input[1..end - 2]) + 2;
            if total <= input.len() { Reply::Whole(total) } else { Reply::Partial }
        }
        b'*' if input[1] != b'-' => {
            let mut at = end;
            for _ in 0..decimal(&input[1..end - 2]) {
                match resp_reply(&input[at..]) {
                    Reply::Whole(n) => at += n,
                    other => return other,
                }
            }
            Reply::Whole(at)
        }
        _ => Reply::Wrong,
    }
}

fn memcached_reply(input: &[u8]) -> Reply {
    let mut at = 0;
    loop {
        let rest = &input[at..];
        let Some(end) = line(rest) else { return Reply::Partial };
        let text = &rest[..end - 2];
        match text.get(..2) {
            Some(b"VA") if text.starts_with(b"VALUE ") => {
                let size = text.rsplit(|&b| b == b' ').next().map_or(0, decimal);
                at += end + size + 2;
                if at >= input.len() {
                    return Reply::Partial;
                }
            }
            Some(b"VA") => {
                let total = end + decimal(&text[3..]) + 2;
                return if total <= rest.len() { Reply::Whole(total) } else { Reply::Partial };
            }
            Some(b"EN") if text == b"END" && at > 0 => return Reply::Whole(at + end),
            Some(b"ST" | b"HD" | b"TO") => return Reply::Whole(end),
            _ => return Reply::Wrong,
        }
    }
}

/// Length of the first line, including its line end.
pub(crate) fn line(input: &[u8]) -> Option<usize> {
    Some(input.iter().position(|&b| b == b'\n')? + 1)
}

/// Parses the digits at the start of `text`.
fn decimal(text: &[u8]) -> usize {
    text.iter().take_while(|b| b.is_ascii_digit()).fold(0, |n, b| n * 10 + usize::from(b - b'0'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_constant_replies_are_whole_at_their_end_alone() {
        for workload in WORKLOADS {
            let reply = workload.constant_reply();
            for cut in 0..reply.len() {
                assert_eq!(workload.protocol.reply(&reply[..cut]), Reply::Partial, "{workload:?} at {cut}");
            }
            assert_eq!(workload.protocol.reply(&reply), Reply::Whole(reply.len()), "{workload:?}");
        }
    }

    #[test]
    fn misses_and_errors_are_not_replies() {
        for wire in [&b"$-1\r\n"[..], b"-ERR\r\n", b"*1\r\n$-1\r\n"] {
            assert_eq!(Protocol::Resp.reply(wire), Reply::Wrong);
        }
        for wire in [&b"END\r\n"[..], b"EN\r\n", b"ERROR\r\n", b"SERVER_ERROR x\r\n"] {
            assert_eq!(Protocol::Memcached.reply(wire), Reply::Wrong);
        }
    }
}
