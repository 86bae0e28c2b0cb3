//! A node without threads and clients, one for each worker, that holds the items of one request while that runs.

use super::items::Item;
use crate::config::Config;
use crate::engine::client::Client;
use crate::engine::clock::Clock;
use crate::engine::context::{Flow, Prefetched, RequestContext};
use crate::engine::keys::{Keys, Routed, text};
use crate::engine::{self, settle};
use crate::state::State;
use crate::state::keyspace::Held;
use crate::store::entry::{Extras, Payload};
use crate::worker::run_memcache;
use shoal_protocol::memcache::binary::MAGIC;
use shoal_protocol::resp::{Args, Output, Proto};
use std::cell::RefCell;
use std::collections::HashMap;

/// A request.
#[derive(Clone, Copy)]
pub(super) enum Work<'a> {
    Command(Args<'a>, Proto),
    /// Its bytes, in either of memcached's protocols.
    Memcached(&'a [u8]),
}

struct Scratch {
    state: State,
    client: Client,
    clock: Clock,
}

thread_local! {
    /// Boxed, as a shared library has little room for thread-local values.
    static SCRATCH: Box<RefCell<Scratch>> = Box::new(RefCell::new(Scratch::new()));
}

impl Scratch {
    fn new() -> Scratch {
        let mut config = Config::default();
        let lazy = ["lazyfree-lazy-expire", "lazyfree-lazy-server-del", "lazyfree-lazy-user-del"];
        let others = [("databases", "1"), ("memcached-max-item-size", "1gb"), ("slowlog-max-len", "0")];
        let logs = [("commandlog-large-request-max-len", "0"), ("commandlog-large-reply-max-len", "0")];
        for (name, value) in lazy.map(|name| (name, "no")).into_iter().chain(others).chain(logs) {
            config.set(name, value).expect("these are valid");
        }
        let state = State::new(config, 1, crate::command::server::acl::catalogue());
        Scratch { client: Client::for_peer(&state), clock: Clock::new(), state }
    }
}

/// Runs the `work` on `keys` that have these `items`. Returns its reply, and the items afterwards.
pub(super) fn run(work: Work, keys: &[Vec<u8>], items: &[Option<Item>]) -> (Vec<u8>, Vec<Option<Item>>) {
    SCRATCH.with(|scratch| {
        let Scratch { state, client, clock } = &mut *scratch.borrow_mut();
        clock.sync();
        let mut out = Output::default();
        let context = &mut RequestContext {
            state,
            stats: state.stats.worker(0),
            client,
            out: &mut out,
            clock,
            pause: None,
        };
        for (key, item) in keys.iter().zip(items) {
            let Some(Item { data, flags, expires_at, version }) = item else { continue };
            let extras = Extras { expires_at: *expires_at, client_flags: *flags, cas: *version };
            with_key(context, key, |keys| keys.put(key, Payload::string(data), extras));
        }
        let flow = match work {
            Work::Command(args, proto) => {
                context.out.proto = proto;
                engine::call(context, args, &Prefetched::default())
            }
            Work::Memcached(raw) => run_memcache::run_one(context, raw),
        };
        // A key may be named twice.
        let mut taken = HashMap::new();
        let after = keys.iter().map(|key| taken.entry(key).or_insert_with(|| take(context, key)).clone());
        let after: Vec<Option<Item>> = after.collect();
        assert_eq!(flow, Flow::Next, "nothing else uses this node");
        let mut reply = out.take_bytes();
        if let (Work::Memcached(raw), [Some(item)]) = (work, &after[..]) {
            show_version(&mut reply, raw[0] == MAGIC, item);
        }
        (reply, after)
    })
}

fn with_key<R>(context: &mut RequestContext, key: &[u8], work: impl FnOnce(&mut Keys) -> R) -> R {
    let (state, partition) = (context.state, context.state.keyspace.partition_of(0, key));
    let mut keys = context.keys(Held::inline([(partition, state.keyspace.enter(partition))]), Routed::new());
    let result = work(&mut keys);
    settle::unlock(context, &mut keys);
    result
}

fn take(context: &mut RequestContext, key: &[u8]) -> Option<Item> {
    let entry = with_key(context, key, |keys| keys.take(key))?;
    let data = text(&entry).ok()?.bytes().to_vec();
    Some(Item { data, flags: entry.client_flags(), expires_at: entry.expires_at(), version: entry.cas() })
}

/// Replaces the version that the scratch node has given an `item` by the one that it has at a Redis, in a `reply`.
fn show_version(reply: &mut Vec<u8>, is_binary: bool, item: &Item) {
    let (given, shown) = (item.version, item.hash());
    if given == 0 || given == shown {
        return;
    }
    if is_binary {
        if let Some(field) = reply.get_mut(16..24).filter(|field| **field == given.to_be_bytes()) {
            field.copy_from_slice(&shown.to_be_bytes());
        }
        return;
    }
    let (line, flag) = (memchr::memchr(b'\r', reply).unwrap_or(0), format!(" c{given}"));
    if let Some(at) = memchr::memmem::find(&reply[..line], flag.as_bytes()) {
        reply.splice(at..at + flag.len(), format!(" c{shown}").into_bytes());
    }
}
