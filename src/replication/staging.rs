//! Stages the large arguments of a request at the replicas of its partition, before the request runs here: see
//! `state/replication/staging.rs`. If that fails, the request's effects contain the arguments themselves.

use crate::engine::table;
use crate::engine::table::command::flag;
use crate::state::keyspace::partition::Sharding;
use crate::state::replication::staging::{Argument, is_worth_staging};
use crate::store::long::Long;
use crate::store::prepared;
use crate::worker::Worker;
use shoal_protocol::memcache::{self, binary};
use shoal_protocol::resp::Args;
use std::collections::{BTreeSet, VecDeque};
use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::yield_now;
use tokio::time::timeout;

/// The number of parts in flight. Other clients' changes queue behind them.
const MAX_PARTS_IN_FLIGHT: usize = 8;
/// How long a replica may take to acknowledge a part. A silent one is cut off long before.
const ACK_TIMEOUT: Duration = Duration::from_secs(5);
/// How many bytes are copied before the task yields.
const COPIED_AT_ONCE: usize = 1 << 20;

/// The large arguments of a write or script, each with the partition of the request's keys. There are none unless all
/// keys are in one partition.
pub(crate) fn of_request<'a>(
    sharding: &Sharding,
    db: usize,
    args: Args<'a>,
) -> impl Iterator<Item = (u8, &'a [u8])> {
    staging_partition(sharding, db, args).into_iter().flat_map(move |partition| {
        args.iter().filter(|arg| is_worth_staging(arg.len())).map(move |arg| (partition, arg))
    })
}

/// The partition at whose replicas a request's large arguments are staged; `None` if nothing is to be staged.
fn staging_partition(sharding: &Sharding, db: usize, args: Args<'_>) -> Option<u8> {
    let row = table::find(args).ok()?;
    let has_large_argument = args.iter().any(|arg| is_worth_staging(arg.len()));
    if !has_large_argument || !row.command.flags.any(flag::WRITE.or(flag::SCRIPT)) {
        return None;
    }
    let mut partitions = BTreeSet::new();
    for spec in row.command.keys {
        spec.visit(args, &mut |at| _ = partitions.insert(sharding.partition_of(db, &args[at])));
    }
    if partitions.len() == 1 { partitions.pop_first() } else { None }
}

/// The value of a memcached request, if it is large, and the partition of its key.
pub(crate) fn of_memcached<'r>(sharding: &Sharding, db: usize, raw: &'r [u8]) -> Option<(u8, &'r [u8])> {
    let (key, value) = match *raw.first_chunk()? {
        [binary::MAGIC, _, key_high, key_low, extras] => {
            const HEADER: usize = 24;
            let key_len = usize::from(u16::from_be_bytes([key_high, key_low]));
            raw.get(HEADER + usize::from(extras)..)?.split_at_checked(key_len)?
        }
        _ => {
            let key = memcache::peek(raw)?.0;
            let value_at = memchr::memchr(b'\n', raw)? + 1;
            (key, raw[value_at..].strip_suffix(b"\r\n")?)
        }
    };
    is_worth_staging(value.len()).then(|| (sharding.partition_of(db, key), value))
}

/// A large argument that a command can store without copying it, here and at the replicas, until this is dropped.
pub(crate) struct Prepared {
    text: Arc<Long>,
    _staged: Option<Arc<Argument>>,
}

impl Drop for Prepared {
    fn drop(&mut self) {
        prepared::withdraw(&self.text);
    }
}

/// Copies a large argument into a string that can be shared, and stages it at the replicas of `partition`.
pub(crate) async fn prepare(worker: &Worker, partition: u8, bytes: &[u8]) -> Prepared {
    let mut text = Vec::with_capacity(bytes.len());
    copy_slowly(bytes, &mut text).await;
    let text = Arc::new(Long::from(text));
    let staged = stage(worker, partition, Arc::clone(&text)).await;
    prepared::offer(&text);
    Prepared { text, _staged: staged }
}

/// Sends `bytes` to the replicas of `partition` in parts. `None` if it has none, or one is unreachable or too slow.
async fn stage(worker: &Worker, partition: u8, bytes: Arc<Long>) -> Option<Arc<Argument>> {
    let argument = worker.enter(partition).await.replication.as_mut()?.stage(partition, bytes)?;
    let mut in_flight = VecDeque::new();
    for positions in argument.send() {
        in_flight.push_back(positions);
        if in_flight.len() > MAX_PARTS_IN_FLIGHT {
            for (stream, position) in in_flight.pop_front()? {
                timeout(ACK_TIMEOUT, poll_fn(|task| stream.poll_has(position, task))).await.ok()?;
            }
        }
        yield_now().await;
    }
    Some(argument)
}

/// Appends `bytes` to `out`, which has the capacity, letting others run in between.
pub(crate) async fn copy_slowly(bytes: &[u8], out: &mut Vec<u8>) {
    for chunk in bytes.chunks(COPIED_AT_ONCE) {
        let before = out.len();
        out.extend_from_slice(chunk);
        if before / COPIED_AT_ONCE != out.len() / COPIED_AT_ONCE {
            yield_now().await;
        }
    }
}
