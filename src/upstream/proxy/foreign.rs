//! Commands that Shoal lacks, such as a module's. They pass if a server names their keys.
//!
//! Keys at fixed positions are asked for once, others for each request. A request whose keys are known is *keyed*: it has their
//! number and the keys before its own words, also in the queue of a transaction.

use super::redis::common_target;
use super::{Fault, ReplySource, reply};
use crate::client::shown;
use crate::config::upstream::Kind;
use crate::engine::client::Client;
use crate::engine::table::command::Command;
use crate::engine::table::facts::Fact;
use crate::engine::{error, record, table};
use crate::text::error_code::ErrorCode;
use crate::upstream::discovery::{items, text};
use crate::upstream::{Effect, Exchange, Expect, Pool};
use shoal_protocol::resp::{Args, OwnedArgs, Reply, parse_u64};
use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;

/// The commands whose keys a pool's servers have named, by their names in lower case, with the positions if those are fixed.
#[derive(Default)]
pub(crate) struct KnownCommands(RefCell<HashMap<String, Option<Positions>>>);

/// What COMMAND INFO says of a command's arguments. Negative numbers mean "at least" and "from the end".
#[derive(Clone, Copy)]
struct Positions {
    arity: i64,
    first: usize,
    last: i64,
    step: usize,
}

impl Positions {
    fn keyed(self, args: Args) -> Result<OwnedArgs, Fault> {
        let len = args.len() as i64;
        if len != self.arity && !(-len..0).contains(&self.arity) {
            return Err(error::wrong_arity(&name(args)).into());
        }
        let last = if self.last < 0 { (len + self.last).max(0) } else { self.last };
        keyed(args.iter().take(last as usize + 1).skip(self.first).step_by(self.step).collect(), args)
    }
}

/// The name of a request's command, for messages.
pub(super) fn name(args: Args) -> String {
    shown(&args[0]).to_ascii_lowercase()
}

/// The keys before a request, which only a foreign one has, and its own words.
pub(super) fn split<'a>(command: &Command, args: Args<'a>) -> (Args<'a>, Args<'a>) {
    if !command.is(Fact::Foreign) {
        return (args.first(0), args);
    }
    let count = parse_u64(&args[0]).expect("it is keyed") as usize;
    (args.from(1).first(count), args.from(1 + count))
}

/// Sends a request. It counts as a write, so it is never sent twice, or to a replica.
pub(super) fn command<'a>(exchange: &mut Exchange, args: Args<'a>) -> Result<ReplySource<'a>, Fault> {
    let send = move |exchange: &mut Exchange, keyed: OwnedArgs| {
        let target = common_target(exchange, [(table::FOREIGN.command, keyed.as_args())], None);
        target.map(|to| exchange.send(&to, Expect::Resp(1), Effect::Writes, |out| args.write_request(out)))
    };
    if let Some(positions) = known(exchange.pool(), args) {
        return Ok(ReplySource::Relay(send(exchange, positions.keyed(args)?)?, Effect::Writes));
    }
    let mut exchange = exchange.another();
    Ok(ReplySource::alone(async move {
        let keyed = with_keys(&exchange, args).await?;
        let number = send(&mut exchange, keyed)?;
        exchange.finish().await;
        reply(&exchange, number, Effect::Writes).map(Vec::from)
    }))
}

/// The keyed form of a request.
pub(super) async fn with_keys(shared: &Exchange, args: Args<'_>) -> Result<OwnedArgs, Fault> {
    let pool = shared.pool();
    if let Some(positions) = known(pool, args) {
        return positions.keyed(args);
    }
    if pool.settings().kind == Kind::Memcached {
        return Err(table::unknown(args).into());
    }
    let info = ask(shared, &[b"COMMAND", b"INFO", &args[0]]).await?;
    let Some([_, Reply::Int(arity), flags, Reply::Int(first), Reply::Int(last), Reply::Int(step), ..]) =
        items(&info).first().map(items)
    else {
        return Err(table::unknown(args).into());
    };
    let has = |flag| items(flags).iter().any(|other| text(other) == Some(flag));
    if has("blocking") || has("pubsub") {
        return Err(refusal(args, "it would hold up its connection for an unknown time"));
    }
    if *first > 0 && *step > 0 && !has("movablekeys") {
        let positions =
            Positions { arity: *arity, first: *first as usize, last: *last, step: *step as usize };
        pool.commands.0.borrow_mut().insert(name(args), Some(positions));
        return positions.keyed(args);
    }
    let words: Vec<&[u8]> = [&b"COMMAND"[..], b"GETKEYS"].into_iter().chain(args).collect();
    let named = ask(shared, &words).await?;
    let keys =
        items(&named).iter().filter_map(|key| if let Reply::Bulk(key) = key { Some(&key[..]) } else { None });
    keyed(keys.collect(), args).inspect(|_| _ = pool.commands.0.borrow_mut().insert(name(args), None))
}

/// Shows a request to the monitors if a server knows its command. Any other may be a mistyped AUTH.
pub(super) fn show(pool: &Pool, client: &Client, args: Args) {
    if pool.state().monitors.any() && pool.commands.0.borrow().contains_key(&name(args)) {
        record::monitor(pool.state(), client, table::FOREIGN.command, args);
    }
}

fn known(pool: &Pool, args: Args) -> Option<Positions> {
    pool.commands.0.borrow().get(&name(args)).copied().flatten()
}

async fn ask(shared: &Exchange, words: &[&[u8]]) -> Result<Reply, Fault> {
    let mut exchange = Exchange::new(Rc::clone(shared.pool()), shared.dialect());
    exchange.command(&shared.pool().any_server(), Effect::Reads, words);
    exchange.finish().await;
    match exchange.decoded(0).map_err(Fault::new)? {
        // ERR says that the server lacks COMMAND or finds no keys. Other errors say nothing about the command.
        Reply::Error(text) if ErrorCode::of(&text) != ErrorCode::Generic => {
            let code = match ErrorCode::of(&text) {
                ErrorCode::NoPerm => "NOPERM",
                ErrorCode::Busy => "BUSY",
                ErrorCode::Loading => "LOADING",
                _ => "ERR",
            };
            Err(Fault {
                code,
                text: format!("the upstream server refuses to look up this command: {}", shown(&text)),
            })
        }
        reply => Ok(reply),
    }
}

fn keyed(keys: Vec<&[u8]>, args: Args) -> Result<OwnedArgs, Fault> {
    if keys.is_empty() {
        return Err(refusal(args, "the server names no key in this request"));
    }
    Ok([keys.len().to_string().as_bytes()].into_iter().chain(keys).chain(args).collect())
}

fn refusal(args: Args, why: &str) -> Fault {
    Fault::new(format!("'{}' is not available in proxy mode: {why}", name(args)))
}
