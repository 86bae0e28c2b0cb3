//! What sets a few commands apart, beyond what COMMAND INFO tells. The stages ask a row for these facts and never compare its
//! name, so a new command needs only its row.

use crate::state::State;
use crate::state::pubsub::Kind;
use crate::state::upstream::description::Subject;
use crate::store::extra::Extra;
use crate::store::types::list::End;
use crate::store::types::zset::ZSet;
use shoal_protocol::resp::Args;
use std::ops::Range;

/// Something that is true of a command.
#[derive(Clone, Copy)]
pub(crate) enum Fact {
    /// Selects the database that it names.
    Selects,
    /// Swaps the databases that it names.
    Swaps,
    /// Removes all keys of its databases.
    Flushes,
    /// Changes nothing but the [`Requester`](crate::engine::client::Requester) of later requests, or their replies.
    SetsRequester,
    /// Its argument after the subcommand names a cache, whose database it uses.
    NamesCache,
    /// Removes that cache, whose keys must go first.
    DropsCache,
    /// Watches its keys.
    Watches,
    /// Sends its keys to another server. It reads and removes them by other commands, wherever they are.
    Transfers,
    /// Shows what this cluster has of its key, so warm mode fetches nothing for it.
    Peeks,
    /// Runs in slices, outside transactions and scripts.
    Sliced,
    /// Answers with the dump of its key, which is made in slices if it is large.
    Dumps,
    /// Gives the value of its first key to another key. A large one is encoded or copied before the command runs.
    Moves,
    /// Stores the value of a dump. A large one is decoded before the command runs.
    Restores,
    /// Calls a script by its digest.
    CallsDigest,
    /// Manages the scripts that are called by their digests.
    KeepsScripts,
    /// Calls a function of a library.
    CallsFunction,
    /// Keeps its arguments in memory outside the keys. As in Redis, `maxmemory` does not refuse it, but the process's
    /// limit does.
    KeepsMemory,
    /// May add to the data. As in Redis, `maxmemory` does not refuse it, since it also helps to free memory.
    MayGrow,
    /// Compiles a script or a library.
    Compiles,
    /// Reads strings and nothing else, so it may get stale ones.
    ReadsStrings,
    /// Reads a string as a number, which memcached may have padded.
    Counts,
    /// Locks and rate limiters use it to check their key, although it may write. A transaction or script that finds the
    /// key missing in this way may write it in spite of a tombstone (`keys/cached/runs.rs`).
    LooksFirst,
    /// Changes keys that COMMAND INFO calls read-only, as in Redis.
    ChangesReadKeys,
    /// Uses versions, locks or tags. So it is never a plain write, and memcached cannot run it.
    UsesExtras,
    /// Needs no more of a key than memcached has, although it works on all types.
    FitsItems,
    /// A replica cannot answer it, although it only reads.
    NeedsPrimary,
    /// Reads the partition of an argument that is no key.
    NamesPartition,
    /// Cluster-aware clients send it to every node and combine the answers themselves.
    AskedOfEachNode,
    /// CLUSTER EACH may run it.
    RunsOnEach,
    /// It lists single requests or clients. Members do not know those of gateways, so CLUSTER EACH asks the gateways too.
    ListsRequests,
    /// Its reply is the same on any node and for any client.
    Anywhere,
    /// Fails while writes do, and at a node that is cut off, as clients check a server's health with it.
    HealthCheck,
    /// Subscribes or unsubscribes. It answers with messages, which are sent even if the client has disabled replies.
    Subscribes,
    /// Subscribes, rather than unsubscribes.
    AddsSubscriptions,
    /// Is allowed on a RESP2 connection with subscriptions.
    WhileSubscribed,
    /// Unblocks another client.
    Unblocks,
    /// An operator or its client needs it to end a cluster's pause, which no restart does. So that pause does not hold it.
    PassesPause,
    /// Does not use up CLIENT CACHING.
    KeepsCaching,
    /// In proxy mode, it need not wait for the replies to earlier requests.
    AheadOfProxied,
    /// Another COUNT may be appended to its arguments, and overrides an earlier one.
    RepeatsCount,
    /// Its cursor means nothing to another copy of its key.
    ScansKey,
    /// Tells how its key is stored or used, in which a copy of the key may differ.
    Introspects,
    /// Clients compare its replies, which may differ between copies: HKEYS and HVALS must list a hash in one order.
    DiffersByCopy,
    /// It stands for the commands that only upstream servers know.
    Foreign,
    /// It runs a request of memcached in a transaction.
    RunsItem,
    /// It exists on `sentinel-port`.
    OfSentinel,
    /// It does not exist on `sentinel-port`, although its container does.
    NotOfSentinel,
    /// It may change the name of its connection.
    NamesClient,
    /// Its connection adds to its arguments before it is queued or placed (`Inspect::complete`).
    Completed,
    /// It changes its connection, although its group is that of a type.
    OfConnection,
}

/// What proxy mode does with a command.
#[derive(Clone, Copy)]
pub(crate) enum InProxy {
    /// What follows from its keys and its spread.
    ByKeys,
    /// This node answers it.
    Answered,
    /// This node answers it, once the servers have described themselves.
    Describes(Subject),
    /// The same for their version alone, which need not be asked for each time.
    NamesVersion,
    /// The servers answer it, although it has no keys.
    Passed,
    /// The servers answer it if they are whole Redis servers.
    PassedToRedis,
    /// It concerns channels. These are at the servers if those speak RESP, and else at this node.
    Publishes,
    Subscribes(Kind),
    CountsSubscribers,
    /// It is refused, for this reason.
    Refused(&'static str),
    /// Its arguments decide among the others.
    Depends(fn(&State, Args) -> InProxy),
}

impl InProxy {
    /// For commands that write out all keys.
    pub(crate) const INCOMPLETE: InProxy = InProxy::Refused("it would leave out the servers' keys");

    /// What holds for a request with these `args`.
    #[inline]
    pub(crate) fn of(self, state: &State, args: Args) -> InProxy {
        if let InProxy::Depends(decide) = self { decide(state, args) } else { self }
    }
}

/// What a server that follows the cluster is sent for a write that replicas run themselves (`keys/exported.rs`).
#[derive(Clone, Copy)]
pub(crate) enum ForFollowers {
    /// The command if it has an [`Edit`], as its value may be large. Otherwise the new state of its keys, which is always right.
    ByEdit,
    /// The command, which Redis 7.0 runs with the same result at any time.
    AsItIs,
    /// The command, if the follower can hold this.
    Holding(Extra),
    /// The command, if the follower can hold the value that its second key has now.
    Rename,
    /// The lifetime that its key has now.
    Lifetime,
    /// The field that follows its key, as it is now.
    Field,
    /// Likewise the fields after the word FIELDS, which are `step` arguments apart.
    Fields { step: usize },
    /// What its function says with `Keys::export`.
    Told,
}

/// Which part of a large value a command may change in place, so that only this is saved for an undo (`keys/undo/part.rs`).
#[derive(Clone, Copy)]
pub(crate) enum Edit {
    /// Any. The whole value is saved, which is slow and right. Of a hash, only the fields among the arguments. A command of
    /// the groups `String` and `Generic` must name the bytes that it changes in place.
    Any,
    /// Nothing but the length of a string.
    Append,
    /// The bytes at an offset.
    Bytes,
    /// The bit at an offset.
    Bit,
    /// The bit fields among the arguments.
    BitFields,
    /// The fields of a hash, which alternate with their values.
    Pairs,
    /// The members among the arguments.
    Members,
    /// The members that the command draws, and saves itself.
    Drawn,
    /// The members of a sorted set that have these ranks.
    Ranks(fn(Args, &ZSet) -> Option<Range<usize>>),
    /// An end to which it adds.
    Push(End),
    /// An end from which it takes. The lowest scores are at the front.
    Pop(End),
    /// The end that the request names after its keys, from which it takes.
    PopNamed,
    /// The ends that the request names, between which it moves an element.
    Move,
    /// The same for several elements. If they move within one list, the command saves them itself.
    MoveSeveral,
    /// The back of its source, and the front of its destination.
    MoveLast,
    /// What lies outside a range of a list.
    Trim,
    /// The element at an index.
    Index,
    /// The place of a pivot.
    Pivot,
    /// The elements that equal an argument.
    Matches,
    /// Any part of a stream, which records its own changes.
    Recorded,
}
