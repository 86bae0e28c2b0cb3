//! Large requests. A connection sends such a request alone: after its earlier requests to that node are answered, and
//! before later ones. So it can be copied and sent in chunks, between which the requests of other connections pass.

use super::header::ALONE;
use super::{Run, header};
use crate::cluster::link::{CallError, LARGE_BYTES, Reply, Sender};
use crate::engine::place::forwarded::{Form, Forwarded, Part};
use crate::replication::staging::{self, Prepared, copy_slowly};
use crate::transport::data::kind;
use crate::worker::Worker;
use bytes::Bytes;

/// Whether `part` is sent alone. One that may block is not, as the message that cancels it must not overtake it.
#[inline]
pub(super) fn is_large(part: &Part) -> bool {
    part.form.token().is_none()
        && part.requests.iter().map(|args| args.as_args().extent()).sum::<usize>() >= LARGE_BYTES
}

/// Sends a large part.
pub(super) async fn send(
    worker: &Worker,
    sender: &Sender,
    request: &Forwarded,
    part: &Part,
    run: Run,
) -> Result<Reply, CallError> {
    /// The most that RESP adds to an argument or a request, in bytes.
    const FRAMING: usize = 25;
    let mut out = Vec::new();
    header(worker, request, part, run, ALONE)?.write(&mut out);
    let requests = || part.requests.iter().map(|args| args.as_args());
    out.reserve_exact(requests().map(|args| args.extent() + FRAMING * (args.len() + 1)).sum());
    let announce = |mark: u8, count: usize, out: &mut Vec<u8>| {
        out.push(mark);
        out.extend_from_slice(itoa::Buffer::new().format(count).as_bytes());
        out.extend_from_slice(b"\r\n");
    };
    for args in requests() {
        if part.form == Form::Memcached {
            copy_slowly(&args[0], &mut out).await;
            continue;
        }
        announce(b'*', args.len(), &mut out);
        for arg in args {
            announce(b'$', arg.len(), &mut out);
            copy_slowly(arg, &mut out).await;
            out.extend_from_slice(b"\r\n");
        }
    }
    sender.try_request_in_parts(kind::FORWARD, Bytes::from(out))
}

/// Stages the large arguments of a part that is about to run here.
pub(super) async fn stage(worker: &Worker, db: usize, part: &Part) -> Vec<Prepared> {
    let sharding = worker.state.keyspace.sharding();
    let mut staged = Vec::new();
    for args in part.requests.iter().map(|args| args.as_args()) {
        let arguments: Vec<_> = match part.form {
            Form::Memcached => Vec::from_iter(staging::of_memcached(&sharding, db, &args[0])),
            _ => staging::of_request(&sharding, db, args).collect(),
        };
        for (partition, bytes) in arguments {
            staged.push(staging::prepare(worker, partition, bytes).await);
        }
    }
    staged
}
