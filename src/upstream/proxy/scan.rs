//! SCAN, which walks one server after the other.
//!
//! A server's cursor means nothing to the server that replaces it. So the client's cursor has a stamp of the servers, and the
//! walk begins again if that no longer fits: keys may come twice, as SCAN allows, but normally none is left out.
//!
//! A replacement goes unnoticed in one case of 2,047, with a cursor of 2^32 or more, or if the server restarts at the same
//! address and refuses INFO. The walk may then miss keys.

use super::redis::{elements, string};
use super::{Fault, reply};
use crate::engine::error::BAD_CURSOR;
use crate::upstream::{Effect, Exchange, Pool, Target};
use shoal_protocol::resp::{Args, Output, parse_u64};

const SERVER_BITS: u32 = 10;
/// The bits of the stamp end at 53, as some clients keep a cursor in a double. Higher numbers have none.
const STAMP_UNIT: u64 = 1 << 42;
const UNSTAMPED: u64 = 1 << 53;

#[derive(Debug, Default, PartialEq, Eq)]
struct Cursor {
    /// The place among the servers, and that server's own cursor.
    server: usize,
    own: u64,
    /// 0 for none.
    stamp: u64,
}

impl Cursor {
    fn unpack(number: u64) -> Cursor {
        let (stamp, rest) = match number.checked_sub(UNSTAMPED) {
            Some(rest) => (0, rest),
            None => (number / STAMP_UNIT, number % STAMP_UNIT),
        };
        Cursor { server: (rest % (1 << SERVER_BITS)) as usize, own: rest >> SERVER_BITS, stamp }
    }

    fn pack(&self) -> Option<u64> {
        let rest = self.own.checked_mul(1 << SERVER_BITS)? + self.server as u64;
        rest.checked_add(if rest < STAMP_UNIT { self.stamp * STAMP_UNIT } else { UNSTAMPED })
    }
}

pub(super) async fn scan(mut exchange: Exchange, args: Args<'_>) -> Result<Vec<u8>, Fault> {
    let servers = exchange.pool().members().await.map_err(Fault::new)?;
    let mut cursor = Cursor::unpack(parse_u64(&args[1]).ok_or(BAD_CURSOR)?);
    let stamp = loop {
        if let Some(server) = servers.get(cursor.server) {
            let own = cursor.own.to_string();
            let words: Vec<&[u8]> = [&args[0], own.as_bytes()].into_iter().chain(args.from(2)).collect();
            exchange.command(server, Effect::Reads, &words);
            exchange.command(server, Effect::Reads, &[b"INFO", b"server"]);
            exchange.finish().await;
            reply(&exchange, 0, Effect::Reads)?;
            // The nodes of a Shoal cluster, which may share an address, understand each other's cursors.
            let info = exchange.info(1);
            let process = info.field("run_id").filter(|_| !info.is_shoal()).unwrap_or_default();
            let [between, within] = ["", process].map(|process| stamp(exchange.pool(), &servers, process));
            let stamp = move |own| if own == 0 { between } else { within };
            if [0, stamp(cursor.own)].contains(&cursor.stamp) {
                break stamp;
            }
        } else if cursor.stamp == 0 {
            return Err(BAD_CURSOR.into());
        }
        cursor = Cursor::default();
        exchange.clear();
    };
    let reply = reply(&exchange, 0, Effect::Reads)?;
    if reply[0] == b'-' {
        return Ok(reply.to_vec());
    }
    let [own, keys] = elements(reply)?.collect::<Vec<_>>()[..] else { return Err(Fault::unexpected(reply)) };
    let own = string(own)?.and_then(parse_u64).ok_or_else(|| Fault::unexpected(reply))?;
    let server = cursor.server + usize::from(own == 0);
    let next =
        if server < servers.len() { Cursor { server, own, stamp: stamp(own) } } else { Cursor::default() };
    let next =
        next.pack().ok_or_else(|| Fault::new("the upstream server's cursor is too large for proxy mode"))?;
    let mut out = Output::default();
    out.array(2);
    out.bulk(next.to_string().as_bytes());
    out.raw(keys);
    Ok(out.take_bytes())
}

/// The stamp for these `servers`, and the `process` that has made a cursor.
fn stamp(pool: &Pool, servers: &[Target], process: &str) -> u64 {
    let addresses = servers.iter().map(|server| pool.server(pool.resolve(*server)).address.to_string());
    let text = addresses.collect::<String>() + process;
    1 + xxhash_rust::xxh3::xxh3_64(text.as_bytes()) % (UNSTAMPED / STAMP_UNIT - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_large_cursor_loses_its_stamp() {
        for (own, stamp) in [(0, 2047), (u32::MAX.into(), 2047), (1 << 32, 0), (1 << 53, 0)] {
            let packed = Cursor { server: 1023, own, stamp: 2047 }.pack().unwrap();
            assert_eq!(Cursor::unpack(packed), Cursor { server: 1023, own, stamp });
        }
        assert_eq!(Cursor { own: 1 << 54, ..Cursor::default() }.pack(), None);
    }
}
