//! A write-back is one attempt to bring a key up to date upstream. How the key has changed ([`Change`]) decides what its
//! servers are asked to do ([`KeyAction`]).

use super::plan::Plan;
use super::{Promise, ServerId};
use crate::store::db::Db;
use crate::store::entry::{Entry, ValueRef};
use crate::store::hasher::hash;
use crate::store::types::json::Kind;
use crate::store::value::Object;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use shoal_protocol::resp::OwnedArgs;
use std::sync::OnceLock;

/// Values up to this size are always sent whole, which gives the right result whatever the server had.
pub(crate) const SMALL_BYTES: usize = 1024;
/// Steps that take more memory than this are replaced by the whole value.
const MAX_STEP_BYTES: usize = 4 << 20;

/// How long a key lasts after its latest write. If it is missing earlier, Shoal has lost it, which is no reason to remove it
/// upstream.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Life {
    pub(crate) expires_at: Option<i64>,
    /// When the first field expires, for a hash that may end with its fields.
    fields_expire_at: Option<i64>,
}

impl Life {
    /// How long `key` in `table` lasts; `None` if it has been deleted.
    pub(crate) fn of(table: &Db, key: &[u8]) -> Option<Life> {
        let entry = table.find(hash(key), key).filter(|entry| !entry.is_placeholder())?;
        let fields_expire_at = match entry.value() {
            ValueRef::Object(Object::Hash(hash)) => hash.next_expiry().map(|at_ms| at_ms as i64),
            _ => None,
        };
        Some(Life { expires_at: entry.expires_at(), fields_expire_at })
    }

    pub(super) fn lasts_beyond(self, now_ms: i64) -> bool {
        [self.expires_at, self.fields_expire_at].into_iter().flatten().all(|at_ms| at_ms > now_ms)
    }
}

/// How a key has changed.
pub(crate) enum Change {
    /// Only the TTL has changed.
    Lifetime,
    /// The commands that turn the old value into the new one, and their size in bytes. The TTL may have changed too.
    Steps(Vec<OwnedArgs>, usize),
    /// The key was replaced or deleted, or changed in a way that upstream cannot repeat.
    Whole,
    /// The key was edited without knowing upstream's value, as after the end of warm mode. The result must not overwrite that
    /// value, so the key is withheld.
    Blind,
}

impl Change {
    /// The change that one command makes.
    pub(crate) fn step<'a>(words: impl IntoIterator<Item = &'a [u8]>) -> Change {
        let mut bytes = size_of::<OwnedArgs>();
        let step = words.into_iter().inspect(|word| bytes += word.len()).collect();
        Change::Steps(vec![step], bytes)
    }

    /// This change together with an `earlier` one.
    pub(crate) fn after(self, earlier: Option<Change>) -> Change {
        match (earlier, self) {
            (Some(Change::Blind), Change::Blind) => Change::Blind,
            (None | Some(Change::Lifetime), change) | (Some(change), Change::Lifetime) => change,
            (Some(Change::Steps(mut steps, bytes)), Change::Steps(later, more)) if bytes < MAX_STEP_BYTES => {
                steps.extend(later);
                Change::Steps(steps, bytes + more)
            }
            _ => Change::Whole,
        }
    }

    pub(crate) fn is_lifetime(&self) -> bool {
        matches!(self, Change::Lifetime)
    }
}

/// What a server is to do with a key.
pub(crate) enum KeyAction {
    Remove,
    /// Set or clear its expiry, a Unix time in ms.
    Expire(Option<i64>),
    Store(Entry),
    /// Run these commands and set the expiry.
    Steps {
        steps: Vec<OwnedArgs>,
        expires_at: Option<i64>,
        /// A command that measures the value, and the expected reply. Any other reply means that the server had another value.
        length: (&'static str, usize),
    },
}

impl KeyAction {
    /// The order for a key that has `entry` after a `change`, and about how many bytes it takes.
    pub(super) fn of(plan: Plan, change: Change, entry: Option<&Entry>, key: &[u8]) -> (KeyAction, usize) {
        let Some(entry) = entry else { return (KeyAction::Remove, 0) };
        let can_be_stored = plan.is_redis || !matches!(entry.value(), ValueRef::Object(_));
        match change {
            Change::Lifetime => (KeyAction::Expire(entry.expires_at()), 0),
            Change::Blind => unreachable!("such a key is withheld, and has no pending write"),
            _ if !plan.copies || !can_be_stored => (KeyAction::Remove, 0),
            Change::Steps(steps, bytes) if plan.is_redis && entry.client_flags() == 0 => {
                (KeyAction::Steps { steps, expires_at: entry.expires_at(), length: length(entry) }, bytes)
            }
            Change::Steps(..) | Change::Whole => {
                let mut copy = entry.copy_as(key);
                copy.set_marks(entry.marks());
                (KeyAction::Store(copy), entry.plain_weight())
            }
        }
    }
}

/// The Redis command that measures the value of `entry`, and the reply that it should give.
fn length(entry: &Entry) -> (&'static str, usize) {
    match entry.value() {
        ValueRef::Inline(text) => ("STRLEN", text.len()),
        ValueRef::Shared(text) => ("STRLEN", text.len()),
        ValueRef::Compressed(text) => ("STRLEN", text.plain_len()),
        ValueRef::Int(number) => ("STRLEN", itoa::Buffer::new().format(number).len()),
        ValueRef::Object(Object::List(list)) => ("LLEN", list.len()),
        ValueRef::Object(Object::Hash(hash)) => ("HLEN", hash.len()),
        ValueRef::Object(Object::Set(set)) => ("SCARD", set.len()),
        ValueRef::Object(Object::ZSet(zset)) => ("ZCARD", zset.len()),
        ValueRef::Object(Object::Stream(stream)) => ("XLEN", stream.len() as usize),
        ValueRef::Object(Object::Bloom(filter)) => ("BF.CARD", filter.items() as usize),
        ValueRef::Object(Object::Json(document)) => match document.root().kind() {
            Kind::Object => ("JSON.OBJLEN", document.root().len()),
            Kind::Array => ("JSON.ARRLEN", document.root().len()),
            Kind::String => ("JSON.STRLEN", document.root().len()),
            _ => ("EXISTS", 1),
        },
    }
}

/// One attempt to bring the servers of a key up to date.
pub(crate) struct WriteBack {
    pub(crate) id: u64,
    pub(crate) db: usize,
    pub(crate) key: Box<[u8]>,
    pub(crate) plan: Plan,
    pub(crate) order: KeyAction,
    /// Its size, as counted against the limit of bytes in flight.
    pub(crate) bytes: usize,
    /// The servers that are up to date. They are not sent the order.
    pub(crate) confirmed: Vec<ServerId>,
    /// The names of the servers that have failed.
    pub(crate) failed_at: Vec<String>,
    /// Whether a server did not have the value that the order builds on.
    pub(crate) differs: bool,
    /// Whether a server cannot hold the value, and has removed the key instead.
    pub(crate) is_unstorable: bool,
    pub(crate) promises: Vec<Promise>,
}

/// One attempt to flush the servers of a database, which all partitions of a node share.
pub(crate) struct Flush {
    pub(crate) db: usize,
    pub(crate) layout: u64,
    /// Whoever takes this starts the attempt.
    pub(crate) unstarted: Mutex<Option<Promise>>,
    /// Set when the flush ends: the servers that have not confirmed it.
    pub(crate) failed_at: OnceLock<Vec<String>>,
}
