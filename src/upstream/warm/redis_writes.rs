//! Writes keys to Redis servers.
//!
//! A whole value goes as SET or RESTORE. If the server refuses that, as an older one does, the commands of its type build it in
//! a transaction. Expiries are sent as Unix time, so that a stall does not prolong them.

use super::{Applied, Failed, refused};
use crate::engine::keys::text;
use crate::ordered::CollectTree;
use crate::state::warm::write_back::KeyAction;
use crate::store::entry::{Entry, ValueRef};
use crate::store::rdb;
use crate::store::types::bloom::SCAN_BYTES;
use crate::store::types::stream::{Stream, StreamId};
use crate::store::value::Object;
use crate::upstream::flags::with_flags;
use crate::upstream::{Dialect, Effect, Exchange, Expect, Pool, Target, write_request};
use shoal_protocol::resp::Reply;
use std::collections::BTreeSet;
use std::rc::Rc;

/// Maximum number of arguments that one command adds to a collection. It is even, as some come in pairs.
const MAX_WORDS: usize = 1024;

/// Has a server carry out an `order` for `key`.
pub(super) async fn apply(
    pool: &Rc<Pool>,
    target: &Target,
    key: &[u8],
    order: &KeyAction,
) -> Result<Applied, Failed> {
    let mut batch = Batch { pool, target, key, bytes: Vec::new(), len: 0 };
    let outcome = match order {
        KeyAction::Remove => batch.add(&[b"DEL", key]).run().await?,
        KeyAction::Expire(expires_at) => match batch.expire(*expires_at).run().await? {
            // PERSIST replies 0 both for a missing key and for one without a TTL. Either way the server's state differed.
            Ok(Reply::Int(0)) => return Ok(Applied::Differs),
            outcome => outcome,
        },
        KeyAction::Steps { steps, expires_at, length: (measure, length) } => {
            for step in steps {
                batch.add(&Vec::from_iter(step.as_args().iter()));
            }
            let outcome = batch.expire(*expires_at).add(&[measure.as_bytes(), key]).run().await?;
            let is_same = matches!(outcome, Ok(Reply::Int(theirs)) if theirs == *length as i64);
            return Ok(if is_same { Applied::Done } else { Applied::Differs });
        }
        KeyAction::Store(entry) => match batch.store(entry).run().await? {
            Err(_) => batch.build(entry).await?,
            done => done,
        },
    };
    outcome.map(|_| Applied::Done).map_err(|why| refused(&why))
}

/// The reply to the last of some commands, or the first error.
type Outcome = Result<Reply, Vec<u8>>;

/// Commands for one key.
struct Batch<'a> {
    pool: &'a Rc<Pool>,
    target: &'a Target,
    key: &'a [u8],
    bytes: Vec<u8>,
    len: usize,
}

impl Batch<'_> {
    fn add(&mut self, words: &[&[u8]]) -> &mut Self {
        write_request(&mut self.bytes, words);
        self.len += 1;
        self
    }

    /// Sends the commands, several of them as a transaction, and forgets them.
    async fn run(&mut self) -> Result<Outcome, Failed> {
        let bytes = std::mem::take(&mut self.bytes);
        let len = std::mem::take(&mut self.len);
        let mut exchange = Exchange::new(Rc::clone(self.pool), Dialect::Resp2);
        let expect = Expect::Resp(if len == 1 { 1 } else { len + 2 });
        let asked = exchange.send(self.target, expect, Effect::Writes, |out| {
            if len == 1 {
                return out.extend(bytes);
            }
            write_request(out, &[b"MULTI"]);
            out.extend(bytes);
            write_request(out, &[b"EXEC"]);
        });
        exchange.finish().await;
        let mut rest = exchange.reply(asked).map_err(|_| Failed)?;
        let mut replies = Vec::new();
        while let Ok(Some((reply, used))) = Reply::decode(rest) {
            rest = &rest[used..];
            match reply {
                Reply::Array(results) => replies.extend(results),
                reply => replies.push(reply),
            }
        }
        match replies.iter().find(|reply| matches!(reply, Reply::Error(_))) {
            Some(Reply::Error(why)) => Ok(Err(why.to_vec())),
            _ => replies
                .pop()
                .filter(|last| rest.is_empty() && !matches!(last, Reply::Null))
                .map(Ok)
                .ok_or(Failed),
        }
    }

    fn expire(&mut self, expires_at: Option<i64>) -> &mut Self {
        match expires_at {
            Some(at_ms) => self.add(&[b"PEXPIREAT", self.key, at_ms.to_string().as_bytes()]),
            None => self.add(&[b"PERSIST", self.key]),
        }
    }

    fn store(&mut self, entry: &Entry) -> &mut Self {
        let at_ms = entry.expires_at().unwrap_or(0).to_string();
        let Ok(mut text) = text(entry) else {
            let payload = rdb::dump(entry.value());
            return self.add(&[b"RESTORE", self.key, at_ms.as_bytes(), &payload, b"REPLACE", b"ABSTTL"]);
        };
        let data = with_flags(text.bytes(), entry.client_flags());
        let words: [&[u8]; 5] = [b"SET", self.key, &data, b"PXAT", at_ms.as_bytes()];
        self.add(&words[..if entry.expires_at().is_some() { 5 } else { 3 }])
    }

    /// Stores `entry` with the commands of its type.
    async fn build(&mut self, entry: &Entry) -> Result<Outcome, Failed> {
        let key = self.key;
        if let ValueRef::Object(object) = entry.value() {
            // Try a harmless transaction first: a server that refuses MULTI would run the DEL by itself.
            if let Err(why) = self.add(&[b"TYPE", key]).add(&[b"TYPE", key]).run().await? {
                return Ok(Err(why));
            }
            self.add(&[b"DEL", key]).add_object(object);
        } else if let Ok(mut text) = text(entry) {
            self.add(&[b"SET", key, &with_flags(text.bytes(), entry.client_flags())]);
        }
        if entry.expires_at().is_some() {
            self.expire(entry.expires_at());
        }
        self.run().await
    }

    fn add_object(&mut self, object: &Object) {
        match object {
            Object::List(list) => self.add_all(b"RPUSH", list.iter().map(|element| element.to_vec())),
            Object::Set(set) => self.add_all(b"SADD", set.iter().map(|member| member.to_vec())),
            Object::ZSet(zset) => {
                self.add_all(
                    b"ZADD",
                    zset.iter().flat_map(|(member, score)| [format!("{score:e}").into(), member.to_vec()]),
                );
            }
            Object::Hash(hash) => {
                self.add_all(
                    b"HSET",
                    hash.iter().flat_map(|(field, value)| [field.to_vec(), value.to_vec()]),
                );
                if hash.next_expiry().is_none() {
                    return;
                }
                for field in hash.iter().map(|(field, _)| field.to_vec()) {
                    if let Some(Some(at_ms)) = hash.stored_expiry(&field) {
                        self.add(&[
                            b"HPEXPIREAT",
                            self.key,
                            at_ms.to_string().as_bytes(),
                            b"FIELDS",
                            b"1",
                            &field,
                        ]);
                    }
                }
            }
            Object::Stream(stream) => self.add_stream(stream),
            Object::Json(document) => _ = self.add(&[b"JSON.SET", self.key, b"$", &document.root().text()]),
            Object::Bloom(filter) => {
                for (cursor, bytes) in filter.scan_all(SCAN_BYTES) {
                    self.add(&[b"BF.LOADCHUNK", self.key, cursor.to_string().as_bytes(), &bytes]);
                }
            }
        }
    }

    fn add_all(&mut self, command: &[u8], mut words: impl Iterator<Item = Vec<u8>>) {
        while let some @ [_, ..] = &*Vec::from_iter(words.by_ref().take(MAX_WORDS)) {
            self.add(&Vec::from_iter([command, self.key].into_iter().chain(some.iter().map(Vec::as_slice))));
        }
    }

    fn add_stream(&mut self, stream: &Stream) {
        let key = self.key;
        // A temporary group creates the stream even if it has no entries.
        self.add(&[b"XGROUP", b"CREATE", key, b"", b"0", b"MKSTREAM"])
            .add(&[b"XGROUP", b"DESTROY", key, b""]);
        // Only an entry that exists can be claimed, so a deleted one that is still pending gets a stand-in.
        let pending = stream.groups().values().flat_map(|group| group.pending().keys().copied());
        let deleted: BTreeSet<StreamId> = pending.filter(|id| !stream.contains(*id)).collect_tree();
        let mut stand_ins = deleted.iter().peekable();
        for entry in stream.range(StreamId::default(), stream.last_id) {
            while let Some(id) = stand_ins.next_if(|id| **id < entry.id) {
                self.add(&[b"XADD", key, &id.spelled(), b"", b""]);
            }
            let pairs: Vec<_> =
                entry.pairs.flat_map(|(field, value)| [field.to_vec(), value.to_vec()]).collect();
            let head: [&[u8]; 3] = [b"XADD", key, &entry.id.spelled()];
            self.add(&Vec::from_iter(head.into_iter().chain(pairs.iter().map(Vec::as_slice))));
        }
        for id in stand_ins {
            self.add(&[b"XADD", key, &id.spelled(), b"", b""]);
        }
        self.add(&[b"XSETID", key, &stream.last_id.spelled()]);
        for (name, group) in stream.groups() {
            self.add(&[b"XGROUP", b"CREATE", key, name, &group.last_id.spelled()]);
            for (consumer, _) in group.consumers().iter().filter(|(_, consumer)| consumer.pending_len() == 0)
            {
                self.add(&[b"XGROUP", b"CREATECONSUMER", key, name, consumer]);
            }
            for (id, pending) in group.pending() {
                let at_ms = pending.shown_ms().to_string();
                let count = pending.deliveries.to_string();
                let consumer = pending.consumer.as_deref().unwrap_or_default();
                let head: [&[u8]; 6] = [b"XCLAIM", key, name, consumer, b"0", &id.spelled()];
                self.add(
                    &[
                        head,
                        [b"TIME", at_ms.as_bytes(), b"RETRYCOUNT", count.as_bytes(), b"FORCE", b"JUSTID"],
                    ]
                    .concat(),
                );
            }
        }
        self.add_all(b"XDEL", deleted.iter().map(|id| id.spelled().to_vec()));
    }
}
