//! The operations of clients on one key, and a check whether some order explains them (linearizability, after
//! Wing and Gong, 1993).
//!
//! An operation takes effect at some moment between its request and its reply; without a reply, at some
//! moment after the request or never. The check searches for an order in which every reply matches the
//! contents of the key.

use std::collections::{HashMap, HashSet};

/// Maximum number of states of a search, which might otherwise run for hours and use up the memory.
const MAX_STATES: usize = 1_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Kind {
    Text,
    Counter,
    List,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Call {
    /// The operation was certainly not executed.
    Nothing,
    Set(u64),
    Get,
    Del,
    Append(u64),
    Incr,
    Push(u64),
    Range,
    /// Adds the value to a neighbouring sum that is never read; its copies must be equal.
    Sum,
    /// Copies the value to a neighbouring key.
    Copy,
    /// The key's share of a flush.
    Flush,
    /// A transaction that makes the [usual change](Call::write) under a watch, after a read had the reply `seen`.
    Watched {
        kind: Kind,
        seen: Vec<u8>,
    },
}

#[derive(Clone, Debug)]
pub struct Op {
    pub call: Call,
    pub asked: u64,
    /// The time and content of the reply, if there was one.
    pub heard: Option<(u64, Vec<u8>)>,
}

/// The contents of a key.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum Contents {
    None,
    Text(String),
    List(Vec<u64>),
}

/// The value of a [`Call::Set`]. All but the first few are long enough to be compressed.
fn text_of(n: u64) -> String {
    if n < 10 { n.to_string() } else { format!("{n:_>100}") }
}

impl Call {
    pub fn random(kind: Kind, number: u64, rng: &mut fastrand::Rng) -> Call {
        match (kind, rng.u32(..100)) {
            (_, 0..4) => Call::Del,
            (Kind::Text, 4..40) => Call::Get,
            (Kind::Text | Kind::Counter, 90..) => Call::Sum,
            (Kind::List, 90..) => Call::Copy,
            (Kind::Text, 40..75) => Call::Set(number),
            (Kind::Text, _) => Call::Append(number),
            (Kind::Counter, 4..40) => Call::Get,
            (Kind::Counter, _) => Call::Incr,
            (Kind::List, 4..40) => Call::Range,
            (Kind::List, _) => Call::Push(number),
        }
    }

    /// The request that reads a key.
    pub fn read(kind: Kind) -> Call {
        if kind == Kind::List { Call::Range } else { Call::Get }
    }

    /// A request that changes a key.
    pub fn write(kind: Kind) -> Call {
        match kind {
            Kind::Text => Call::Append(0),
            Kind::Counter => Call::Incr,
            Kind::List => Call::Push(0),
        }
    }

    pub fn request(&self, key: &str) -> String {
        match self {
            Call::Nothing | Call::Flush => unreachable!("{self:?} is no command on a key"),
            Call::Watched { kind, .. } => Call::write(*kind).request(key),
            Call::Set(n) => format!("SET {key} {}", text_of(*n)),
            Call::Get => format!("GET {key}"),
            Call::Del => format!("DEL {key}"),
            Call::Append(n) => format!("APPEND {key} ,{n}"),
            Call::Incr => format!("INCR {key}"),
            Call::Push(n) => format!("LPUSH {key} {n}"),
            Call::Range => format!("LRANGE {key} 0 -1"),
            Call::Sum => format!("BITOP XOR {{{key}}}:sum {{{key}}}:sum {key}"),
            Call::Copy => format!("COPY {key} {{{key}}}:copy REPLACE"),
        }
    }

    /// The new contents after the operation, and its reply.
    fn apply(&self, contents: &Contents) -> (Contents, String) {
        let bulk = |text: &str| format!("${}\r\n{text}\r\n", text.len());
        let text = if let Contents::Text(text) = contents { text.as_str() } else { "" };
        let list: &[u64] = if let Contents::List(list) = contents { list } else { &[] };
        match self {
            Call::Nothing | Call::Sum => (contents.clone(), String::new()),
            Call::Copy => (contents.clone(), format!(":{}\r\n", u8::from(*contents != Contents::None))),
            Call::Flush => (Contents::None, "+OK\r\n".into()),
            Call::Watched { kind, seen } if Call::read(*kind).apply(contents).1.as_bytes() == seen => {
                Call::write(*kind).apply(contents)
            }
            Call::Watched { .. } => (contents.clone(), "*-1\r\n".into()),
            Call::Set(n) => (Contents::Text(text_of(*n)), "+OK\r\n".into()),
            Call::Get if *contents == Contents::None => (Contents::None, "$-1\r\n".into()),
            Call::Get => (contents.clone(), bulk(text)),
            Call::Del => (Contents::None, format!(":{}\r\n", u8::from(*contents != Contents::None))),
            Call::Append(n) => {
                let text = format!("{text},{n}");
                let reply = format!(":{}\r\n", text.len());
                (Contents::Text(text), reply)
            }
            Call::Incr => {
                let next = text.parse().unwrap_or(0u64) + 1;
                (Contents::Text(next.to_string()), format!(":{next}\r\n"))
            }
            Call::Push(n) => {
                let list: Vec<u64> = std::iter::once(*n).chain(list.iter().copied()).collect();
                let reply = format!(":{}\r\n", list.len());
                (Contents::List(list), reply)
            }
            Call::Range => {
                let items: String = list.iter().map(|n| bulk(&n.to_string())).collect();
                (contents.clone(), format!("*{}\r\n{items}", list.len()))
            }
        }
    }

    /// Whether the operation leaves the key unchanged.
    fn is_read(&self) -> bool {
        matches!(self, Call::Get | Call::Range | Call::Sum | Call::Copy | Call::Nothing)
    }
}

/// For each operation without a reply, the latest earlier one that no reply can tell from it. It is enough to try these in
/// the order of their requests, and trying all orders of many would take hours.
fn twins(ops: &[&Op]) -> Vec<Option<usize>> {
    let replies = ops.iter().filter_map(|op| std::str::from_utf8(&op.heard.as_ref()?.1).ok());
    let seen: HashSet<&str> = replies.flat_map(|reply| reply.split(|c: char| !c.is_ascii_digit())).collect();
    // Of a value that nobody has read, only the length shows.
    let blurred =
        |n: &u64| if seen.contains(&*n.to_string()) { *n } else { u64::MAX - n.to_string().len() as u64 };
    let look = |call: &Call| match call {
        Call::Set(n) => Call::Set(blurred(n)),
        Call::Append(n) => Call::Append(blurred(n)),
        Call::Push(n) => Call::Push(blurred(n)),
        other => other.clone(),
    };
    let mut latest = HashMap::new();
    let twin = |(at, op): (usize, &&Op)| op.heard.is_none().then(|| latest.insert(look(&op.call), at))?;
    ops.iter().enumerate().map(twin).collect()
}

/// Whether some order explains the replies; otherwise returns the length of the longest partial explanation.
/// Panics if it cannot tell within [`MAX_STATES`].
pub fn explain(history: &[Op]) -> Result<(), usize> {
    // A read without a reply gives no information.
    let mut ops: Vec<&Op> = history.iter().filter(|op| op.heard.is_some() || !op.call.is_read()).collect();
    ops.sort_by_key(|op| op.asked);
    let answered = ops.iter().filter(|op| op.heard.is_some()).count();
    let (twins, mut seen) = (twins(&ops), HashSet::new());
    let mut stack = vec![(vec![0u64; ops.len().div_ceil(64)], 0, 0, Contents::None)];
    let mut longest = 0;
    while let Some((done, mut first, explained, contents)) = stack.pop() {
        longest = longest.max(explained);
        if explained == answered {
            return Ok(());
        }
        assert!(seen.len() <= MAX_STATES, "the search gives up after {longest} of {answered} answers");
        let is_done = |at: usize| done[at / 64] >> (at % 64) & 1 == 1;
        while is_done(first) {
            first += 1;
        }
        // An operation requested after the reply to another one comes after it.
        let mut until = u64::MAX;
        let mut end = first;
        for (at, op) in ops.iter().enumerate().skip(first) {
            if op.asked > until {
                break;
            }
            end = at + 1;
            if !is_done(at)
                && let Some((heard, _)) = &op.heard
            {
                until = until.min(*heard);
            }
        }
        for (at, op) in ops.iter().enumerate().take(end).skip(first).rev() {
            if is_done(at) || op.asked > until || twins[at].is_some_and(|twin| !is_done(twin)) {
                continue;
            }
            let (next, reply) = op.call.apply(&contents);
            if op.heard.as_ref().is_some_and(|(_, heard)| *heard != reply.as_bytes()) {
                continue;
            }
            // If it has neither a reply nor an effect, it may as well never have run.
            if op.heard.is_none() && next == contents {
                continue;
            }
            let mut done = done.clone();
            done[at / 64] |= 1 << (at % 64);
            if seen.insert((done.clone(), next.clone())) {
                let explained = explained + usize::from(op.heard.is_some());
                stack.push((done, first, explained, next));
            }
        }
    }
    Err(longest)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn op(call: Call, asked: u64, heard: Option<(u64, &str)>) -> Op {
        Op { call, asked, heard: heard.map(|(at, reply)| (at, reply.as_bytes().to_vec())) }
    }

    #[test]
    fn overlapping_operations_may_take_effect_in_either_order() {
        let set = |n, asked, heard| op(Call::Set(n), asked, Some((heard, "+OK\r\n")));
        let get = |reply, asked, heard| op(Call::Get, asked, Some((heard, reply)));
        assert_eq!(explain(&[set(1, 0, 10), set(2, 5, 15), get("$1\r\n1\r\n", 20, 21)]), Ok(()));
        assert_eq!(explain(&[set(1, 0, 10), set(2, 11, 15), get("$1\r\n1\r\n", 20, 21)]), Err(2));
        assert_eq!(explain(&[set(1, 0, 10), get("$-1\r\n", 11, 12)]), Err(1));
    }

    #[test]
    fn a_flush_removes_what_was_written_before_it_and_breaks_watches() {
        let [one, flush] = [(Call::Incr, 0, ":1\r\n"), (Call::Flush, 2, "+OK\r\n")]
            .map(|(call, asked, reply)| op(call, asked, Some((asked + 1, reply))));
        let after = |call, reply| explain(&[one.clone(), flush.clone(), op(call, 4, Some((5, reply)))]);
        let watched = |seen: &str| Call::Watched { kind: Kind::Counter, seen: seen.into() };
        assert_eq!(after(Call::Incr, ":1\r\n"), Ok(()));
        assert_eq!(after(Call::Incr, ":2\r\n"), Err(2));
        assert_eq!(after(watched("$-1\r\n"), ":1\r\n"), Ok(()));
        assert_eq!(after(watched("$1\r\n1\r\n"), ":1\r\n"), Err(2));
    }

    #[test]
    fn many_unanswered_operations_are_tried_in_one_order_unless_they_were_read() {
        let lost: Vec<Op> = (100..140).map(|n| op(Call::Push(n), n, None)).collect();
        let after = |call, reply| explain(&[&lost[..], &[op(call, 200, Some((201, reply)))]].concat());
        assert_eq!(after(Call::Push(0), ":41\r\n"), Ok(()));
        assert_eq!(after(Call::Push(0), ":42\r\n"), Err(0));
        assert_eq!(after(Call::Range, "*2\r\n$3\r\n120\r\n$3\r\n130\r\n"), Ok(()));
    }

    #[test]
    fn unanswered_operations_without_an_effect_are_not_tried() {
        let watched = |n| Call::Watched { kind: Kind::Counter, seen: format!("$2\r\n{n}\r\n").into() };
        let lost = (10..50).map(|n| op(watched(n), n, None));
        let history: Vec<Op> = lost.chain([op(Call::Incr, 60, Some((61, ":2\r\n")))]).collect();
        assert_eq!(explain(&history), Err(0));
    }

    #[test]
    fn unanswered_operations_may_take_effect_late_or_never() {
        let lost = op(Call::Incr, 0, None);
        let incr = |asked, n: u64| {
            op(Call::Incr, asked, Some((asked + 1, [":1\r\n", ":2\r\n", ":3\r\n"][n as usize - 1])))
        };
        assert_eq!(explain(&[lost.clone(), incr(5, 1), incr(10, 2)]), Ok(()));
        assert_eq!(explain(&[lost.clone(), incr(5, 1), incr(10, 3)]), Ok(()));
        assert_eq!(explain(&[lost, incr(5, 3)]), Err(0));
    }
}
