//! Commands that job queues send all day, on keys of several nodes, without copying the queues: pops from the first of
//! several keys that has elements (BRPOP, ZMPOP, ...), and moves of one element (LMOVE, SMOVE, ...). Both first look
//! at the keys, and then send plain commands.

use super::{Abort, Attempt, Pending, Request};
use crate::engine::command::{Group, flag};
use crate::engine::error;
use crate::engine::parse::is;
use crate::state::keyspace::partition::PartitionSet;
use crate::state::transaction::Expect;
use crate::text::number::parse_f64;
use shoal_protocol::resp::{Args, OwnedArgs, Proto};
use std::ops::Range;

/// What TYPE says of a key that does not exist.
const NONE: &[u8] = b"+none\r\n";

/// The positions of the keys of a request that pops from the first of them that has elements.
fn popped_keys(command: &str, args: Args) -> Option<Range<usize>> {
    let first = match command {
        "blpop" | "brpop" | "bzpopmin" | "bzpopmax" => return Some(1..args.len() - 1),
        "lmpop" | "zmpop" => 2,
        "blmpop" | "bzmpop" => 3,
        _ => return None,
    };
    let count: usize = std::str::from_utf8(args.get(first - 1)?).ok()?.parse().ok()?;
    // Without an end to pop from, the command itself says what is wrong.
    count.checked_add(first).filter(|end| count > 0 && *end < args.len()).map(|end| first..end)
}

/// The same request for the key at `at` alone, of those at `keys`.
fn pop_alone(args: Args, keys: &Range<usize>, at: usize) -> OwnedArgs {
    let mut alone = OwnedArgs::from(args.first(keys.start.max(2) - 1));
    if keys.start > 1 {
        alone.push(b"1");
    }
    [&args[at]].into_iter().chain(args.from(keys.end)).for_each(|arg| alone.push(arg));
    alone
}

/// The first key of a request that pops from several, and the request for that alone; `None` for other requests.
pub(crate) fn pop_first<'a>(command: &str, args: Args<'a>) -> Option<(&'a [u8], OwnedArgs)> {
    let keys = popped_keys(command, args)?;
    Some((args.get(keys.start)?, pop_alone(args, &keys, keys.start)))
}

impl Attempt {
    /// Runs a command that is neither for a single node nor split by key.
    pub(super) async fn run_apart(&mut self, request: Request<'_>) -> Result<Pending, Abort> {
        let Request { row, args, .. } = request;
        if let Some(keys) = popped_keys(row.command.name, args) {
            return self.pop(request, keys).await;
        }
        let side = |at: usize| ["left", "right"].into_iter().find(|side| is(&args[at], side));
        let has_timeout =
            || parse_f64(&args[args.len() - 1]).is_some_and(|seconds| (0.0..1e9).contains(&seconds));
        let sides = match row.command.name {
            "smove" => return self.move_member(request).await,
            // An invalid request is left to the command itself.
            _ if row.command.flags.has(flag::BLOCKING) && !has_timeout() => None,
            "lmove" | "blmove" => side(3).zip(side(4)),
            "rpoplpush" | "brpoplpush" => Some(("right", "left")),
            _ => None,
        };
        match sides {
            Some(sides) if args[1] != args[2] => self.move_element(request, sides).await,
            _ => self.run_on_copies(request).await,
        }
    }

    /// Queues a command on the key that is its first argument, in the place of `request`.
    async fn instead(
        &mut self,
        request: &Request<'_>,
        expect: Expect,
        args: &[&[u8]],
    ) -> Result<Pending, Abort> {
        let partition = PartitionSet::from_iter([self.sharding.partition_of(request.db, args[1])]);
        let (node, _) = self.enlist(partition).await?[0];
        let plain = Request { expect, proto: Proto::Resp2, ..*request };
        Ok(Pending::Sent(self.call(node, partition, &plain, args.iter().copied().collect())))
    }

    /// The replies to commands that each read the key that is their first argument.
    async fn look(&mut self, request: &Request<'_>, all: &[&[&[u8]]]) -> Result<Vec<Vec<u8>>, Abort> {
        let (reading, mut pending) = (Request { needs_memory: false, ..*request }, Vec::new());
        for args in all {
            pending.push(self.instead(&reading, Expect::Reply, args).await?);
        }
        self.flush(|_| true).await?;
        Ok(pending.into_iter().map(|pending| self.reply(pending).bytes).collect())
    }

    async fn pop(&mut self, request: Request<'_>, keys: Range<usize>) -> Result<Pending, Abort> {
        let looks: Vec<[&[u8]; 2]> = keys.clone().map(|at| [b"TYPE", &request.args[at]]).collect();
        let kinds = self.look(&request, &looks.iter().map(|look| &look[..]).collect::<Vec<_>>()).await?;
        let own: &[u8] = if request.row.command.group == Group::List { b"+list\r\n" } else { b"+zset\r\n" };
        // A request that has waited ignores keys of another type.
        let is_used = |kind: &Vec<u8>| if request.waiting.has_waited() { kind == own } else { kind != NONE };
        let Some(at) = kinds.iter().position(is_used).map(|found| keys.start + found) else {
            return Ok(self.run_on_nothing(request));
        };
        let partition = PartitionSet::from_iter([self.sharding.partition_of(request.db, &request.args[at])]);
        let (node, _) = self.enlist(partition).await?[0];
        let slot = self.call(node, partition, &request, pop_alone(request.args, &keys, at));
        Ok(if request.expect == Expect::Reply { Pending::Sent(slot) } else { Pending::Unwanted })
    }

    async fn move_element(
        &mut self,
        request: Request<'_>,
        (from, to): (&str, &str),
    ) -> Result<Pending, Abort> {
        let (source, destination) = (&request.args[1], &request.args[2]);
        let (index, pop): (&[u8], &[u8]) = if from == "left" { (b"0", b"LPOP") } else { (b"-1", b"RPOP") };
        let mut found = self.look(&request, &[&[b"LINDEX", source, index], &[b"TYPE", destination]]).await?;
        let (kind, reply) = (found.swap_remove(1), found.swap_remove(0));
        let is_wrong = reply.starts_with(b"-") || kind != NONE && kind != b"+list\r\n";
        // A request that has waited goes on waiting while its source has another type.
        if reply.starts_with(b"$-1") || reply.starts_with(b"-") && request.waiting.has_waited() {
            return Ok(self.run_on_nothing(request));
        }
        let Some(element) = bulk(&reply).filter(|_| !is_wrong) else { return Ok(wrong_type()) };
        let push: &[u8] = if to == "left" { b"LPUSH" } else { b"RPUSH" };
        self.instead(&request, Expect::Nothing, &[push, destination, element]).await?;
        self.instead(&Request { needs_memory: false, ..request }, Expect::Nothing, &[pop, source]).await?;
        Ok(Pending::of(reply))
    }

    async fn move_member(&mut self, request: Request<'_>) -> Result<Pending, Abort> {
        let (source, destination, member) = (&request.args[1], &request.args[2], &request.args[3]);
        let looks: [&[&[u8]]; 3] =
            [&[b"TYPE", source], &[b"TYPE", destination], &[b"SISMEMBER", source, member]];
        let mut found = self.look(&request, &looks).await?;
        if found[0] != NONE && found[..2].iter().any(|kind| kind != NONE && kind != b"+set\r\n") {
            return Ok(wrong_type());
        }
        if found[2] == b":1\r\n" {
            self.instead(&request, Expect::Nothing, &[b"SREM", source, member]).await?;
            self.instead(&request, Expect::Nothing, &[b"SADD", destination, member]).await?;
        }
        Ok(Pending::of(found.swap_remove(2)))
    }
}

fn wrong_type() -> Pending {
    Pending::of([b"-", error::WRONG_TYPE.text(), b"\r\n"].concat())
}

/// The content of a bulk string in wire format.
fn bulk(reply: &[u8]) -> Option<&[u8]> {
    let body = memchr::memchr(b'\n', reply)? + 1;
    reply.get(body..reply.len().checked_sub(2)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pop_is_rewritten_for_its_first_key() {
        for (line, alone) in [
            ("brpop a b c 5", Some("brpop a 5")),
            ("lmpop 2 a b left count 3", Some("lmpop 1 a left count 3")),
            ("bzmpop 0 3 a b c min", Some("bzmpop 0 1 a min")),
            ("lmpop 3 a b left", None),
            ("lmpop 0 left", None),
            ("lmove a b left left", None),
        ] {
            let args: OwnedArgs = line.split(' ').collect();
            let name = line.split(' ').next().expect("a command");
            let expected = alone.map(|alone| (&b"a"[..], alone.split(' ').collect()));
            assert_eq!(pop_first(name, args.as_args()), expected, "{line}");
        }
    }
}
