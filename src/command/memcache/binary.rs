//! The requests of the binary protocol, implemented with the same item operations as the text protocol.
//!
//! Replies contain the CAS version of the item, so items read or written by these requests get a version
//! immediately. Quiet requests omit the expected reply, and items they store get a version only when a client
//! asks for it.

use super::admin;
use super::item::{self, Outcome, Storing, Uncounted, Value, Version};
use super::stats::{self, Form};
use super::{Lent, MEMCACHED_VERSION, Progress, has_room, on_key, refuse_large};
use crate::engine::context::{Flow, RequestContext};
use crate::engine::keys::Keys;
use crate::state::memcache::Count;
use crate::state::warm::Access;
use crate::store::entry::Payload;
use shoal_protocol::memcache::binary::{Frame, Request, Status, write};
use shoal_protocol::memcache::{Fault, Verb};
use shoal_protocol::resp::Output;

/// The supported SASL mechanism.
const MECHANISM: &str = "PLAIN";

/// Whether a request is allowed before authentication.
pub(super) fn is_free(request: &Request) -> bool {
    matches!(
        request,
        Request::Version
            | Request::ListMechanisms
            | Request::Authenticate { .. }
            | Request::AuthenticateOn
            | Request::Broken(_)
            | Request::Ignored
    )
}

/// Whether a request may modify data.
pub(super) fn writes(request: &Request) -> bool {
    matches!(
        request,
        Request::Touch { .. }
            | Request::Store { .. }
            | Request::Delete { .. }
            | Request::Arith { .. }
            | Request::FlushAll { .. }
            | Request::TooLarge { .. }
    )
}

/// Replies with an error status and closes the connection.
pub(super) fn refuse(context: &mut RequestContext, frame: &Frame, status: Status) {
    decline(context, frame, status);
    context.client.close();
}

/// Replies with an error status.
pub(super) fn decline(context: &mut RequestContext, frame: &Frame, status: Status) {
    write::error(context.out, frame.tag, status);
}

/// Runs a request, or continues it according to `progress`.
pub(super) fn run<'s>(
    context: &mut RequestContext<'s, '_>,
    lent: Lent<'_, 's>,
    frame: &Frame,
    progress: &mut Progress,
) -> Flow {
    let tag = frame.tag;
    match frame.request {
        Request::Get { key, with_key } => return read(context, lent, frame, key, None, true, with_key),
        Request::Touch { key, exptime, with_value, with_key } => {
            return read(context, lent, frame, key, Some(exptime), with_value, with_key);
        }
        Request::Store { .. } => return store(context, lent, frame),
        Request::Delete { key, compare } => {
            let access = if compare.is_some() { Access::Update } else { Access::Delete };
            return on_key(context, lent, key, access, |keys, out| {
                let deleted = item::delete_version(keys, key, compare);
                finish(out, frame, deleted.map(|()| 0).map_err(uncounted));
            });
        }
        Request::Arith { .. } => return count(context, lent, frame),
        Request::TooLarge { key, evict } => {
            if !refuse_large(context, key, evict) {
                return Flow::Contended;
            }
            write::error(context.out, tag, Status::TooLarge);
        }
        Request::Stats(words) => return stats::stats(context, Form::Binary(tag.opaque), words, progress),
        Request::FlushAll { exptime } => match admin::flush_all(context, lent, exptime.into()) {
            Flow::Next => finish(context.out, frame, Ok(0)),
            wait => return wait,
        },
        Request::Noop => write::done(context.out, tag, 0),
        Request::Version => write::text(context.out, tag, MEMCACHED_VERSION),
        Request::Quit => {
            context.client.close();
            finish(context.out, frame, Ok(0));
        }
        Request::ListMechanisms if admin::wants_password(context.state) => {
            write::text(context.out, tag, MECHANISM)
        }
        Request::Authenticate { mechanism, credentials } if admin::wants_password(context.state) => {
            authenticate(context, frame, mechanism, credentials);
        }
        // PLAIN has only one step.
        Request::AuthenticateOn if admin::wants_password(context.state) => {
            write::error(context.out, tag, Status::AuthFailure);
        }
        Request::ListMechanisms
        | Request::Authenticate { .. }
        | Request::AuthenticateOn
        | Request::Unknown => write::error(context.out, tag, Status::UnknownCommand),
        Request::Broken(status) => refuse(context, frame, status),
        Request::Ignored => {}
    }
    Flow::Next
}

/// Replies with the result of a request: the CAS version of the item, or an error.
fn finish(out: &mut Output, frame: &Frame, result: Result<u64, Status>) {
    match result {
        Ok(_) if frame.quiet => {}
        Ok(cas) => write::done(out, frame.tag, cas),
        Err(status) => write::error(out, frame.tag, status),
    }
}

fn status(fault: Fault) -> Status {
    match fault {
        Fault::WrongType => Status::WrongType,
        Fault::NonNumeric => Status::NonNumeric,
        Fault::OutOfMemory => Status::OutOfMemory,
        Fault::OutOfMemoryForNumber => Status::OutOfMemoryForNumber,
        _ => Status::InvalidArguments,
    }
}

fn uncounted(why: Uncounted) -> Status {
    match why {
        Uncounted::NotFound => Status::NotFound,
        Uncounted::Exists => Status::Exists,
    }
}

/// `get`, `touch`, `gat` and their variants.
fn read<'s>(
    context: &mut RequestContext<'s, '_>,
    lent: Lent<'_, 's>,
    frame: &Frame,
    key: &[u8],
    exptime: Option<u32>,
    with_value: bool,
    with_key: bool,
) -> Flow {
    let (tag, wire_key) = (frame.tag, with_key.then_some(key));
    let access = if exptime.is_some() { Access::Update } else { Access::Read };
    on_key(context, lent, key, access, |keys, out| {
        let found = item::read(keys, key, true, exptime.is_some(), |found| {
            let (flags, cas) = (found.client_flags, found.cas);
            match found.value {
                _ if !with_value => write::item(out, tag, flags, cas, wire_key, 0),
                Value::Bytes(data) => {
                    write::item(out, tag, flags, cas, wire_key, data.len());
                    out.raw(data);
                }
                Value::Shared(data) => write::item_shared(out, tag, flags, cas, wire_key, data),
            }
        });
        match found {
            Ok(true) => {
                if let Some(exptime) = exptime {
                    item::expire(keys, key, item::expiry_ms(exptime.into(), keys.now_ms));
                }
            }
            Ok(false) if frame.quiet => {}
            // As in a `get` of several keys, a value of the wrong type is reported as a miss.
            Err(Fault::WrongType) if frame.quiet => {}
            Ok(false) if with_key => write::missing_key(out, tag, key),
            Ok(false) => write::error(out, tag, Status::NotFound),
            Err(fault) => write::error(out, tag, status(fault)),
        }
    })
}

/// `set`, `add`, `replace`, `append`, `prepend`.
fn store<'s>(context: &mut RequestContext<'s, '_>, lent: Lent<'_, 's>, frame: &Frame) -> Flow {
    let Request::Store { verb, key, flags, exptime, compare, data } = frame.request else {
        unreachable!("the caller matched it")
    };
    let storing = Storing {
        verb,
        data,
        client_flags: flags,
        exptime: exptime.into(),
        compare,
        version: if frame.quiet { Version::Later } else { Version::Now },
        invalidate: false,
        vivify: false,
    };
    item::store(context, lent, key, &storing, |out, stored| {
        let result = stored.map_err(status).and_then(|stored| match stored.outcome {
            Outcome::Stored => Ok(stored.version),
            Outcome::Exists => Err(Status::Exists),
            Outcome::NotFound => Err(Status::NotFound),
            Outcome::NotStored => Err(match verb {
                Verb::Add => Status::Exists,
                Verb::Replace => Status::NotFound,
                _ => Status::NotStored,
            }),
        });
        finish(out, frame, result);
    })
}

/// `increment`, `decrement`
fn count<'s>(context: &mut RequestContext<'s, '_>, lent: Lent<'_, 's>, frame: &Frame) -> Flow {
    let Request::Arith { key, delta, decr, create, compare } = frame.request else {
        unreachable!("the caller matched it")
    };
    let has_room = create.is_none() || has_room(context, &lent);
    let count_here = |keys: &mut Keys| {
        let number = match item::count(keys, key, delta, decr, compare.unwrap_or(0)).map_err(status)? {
            Ok(number) => number,
            Err(Uncounted::NotFound) if create.is_some() && !has_room => {
                keys.stats().memcache.add(Count::StoreNoMemory);
                return Err(Status::OutOfMemoryForNumber);
            }
            Err(why) => match create.filter(|_| why == Uncounted::NotFound) {
                Some((initial, exptime)) => return Ok((initial, begin(keys, key, initial, exptime))),
                None => {
                    item::note_uncounted(keys.stats(), why, decr);
                    return Err(uncounted(why));
                }
            },
        };
        Ok((number, item::give_version(keys, key, Version::Now)))
    };
    on_key(context, lent, key, Access::Update, |keys, out| match count_here(keys) {
        Ok(_) if frame.quiet => {}
        Ok((number, cas)) => write::number(out, frame.tag, number, cas),
        Err(status) => write::error(out, frame.tag, status),
    })
}

/// Creates a counter; returns its CAS version.
fn begin(keys: &mut Keys, key: &[u8], initial: u64, exptime: u32) -> u64 {
    let mut digits = itoa::Buffer::new();
    item::create(keys, key, Payload::string(digits.format(initial).as_bytes()), Version::Now);
    let version = keys.version(key).unwrap_or(0);
    if exptime != 0 {
        item::expire(keys, key, item::expiry_ms(exptime.into(), keys.now_ms));
    }
    version
}

/// Parses `authzid NUL user NUL password` and logs the client in. The authorisation identity is ignored,
/// because clients cannot act for other users.
fn authenticate(context: &mut RequestContext, frame: &Frame, mechanism: &[u8], credentials: &[u8]) {
    let mut words = credentials.splitn(3, |byte| *byte == 0).skip(1);
    let (user, password) = (words.next(), words.next());
    let known = match (user, password) {
        (Some(user), Some(password)) if mechanism == MECHANISM.as_bytes() => {
            admin::log_in(context, user, password)
        }
        _ => false,
    };
    if known {
        write::text(context.out, frame.tag, "Authenticated");
    } else {
        write::error(context.out, frame.tag, Status::AuthFailure);
    }
}
