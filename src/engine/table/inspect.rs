//! Questions that the engine asks about a request without running it. Only its command can parse the arguments, so the few
//! commands concerned name functions in their rows.

use super::spec::Usage;
use crate::config::upstream::has_password;
use crate::engine::client::Client;
use crate::engine::error::CmdError;
use crate::engine::parse::{self, Expiry};
use crate::engine::place::rounds;
use crate::engine::run::ahead::evaluating::Paths;
use crate::engine::run::walk;
use crate::state::State;
use crate::state::keyspace::partition::Portion;
use crate::state::warm::listing::Query;
use crate::store::entry::Entry;
use crate::store::partial::{Extent, Part, Selection};
use crate::store::types::list::End;
use crate::store::types::stream::{Stream, StreamId};
use crate::store::value::Object;
use shoal_protocol::resp::{Args, OwnedArgs};
use std::time::Duration;

/// The argument that is a timeout, and its unit in seconds.
type Timeout<'a> = (&'a [u8], f64);

/// The name of a group, and a number of entries.
type Demand<'a> = (&'a [u8], usize);

/// The functions of one command. For all others, the engine assumes the most expensive case.
#[derive(Clone, Copy)]
pub(crate) struct Inspect {
    /// Whether a stream, stored at a key, may have entries for a waiting request.
    pub(crate) has_news: fn(&Stream, &[u8], Args) -> bool,
    /// The id after which such a request reads, or any lower one.
    pub(crate) last_read: fn(&Stream, &[u8], Args) -> StreamId,
    /// Whether the entry of a key, at this Unix time in ms, may let any other waiting request succeed.
    pub(crate) is_ready: fn(Option<&Entry>, i64) -> bool,
    /// The number of elements that a list must have for a waiting request.
    pub(crate) least_elements: fn(Args) -> usize,
    /// The consumer group that a request reads from, and the most new entries that it takes.
    pub(crate) group_demand: fn(Args<'_>) -> Option<Demand<'_>>,
    /// Whether a request on a key with this entry may run before a blocked one takes its portion: nobody could tell from the replies.
    pub(crate) spares: fn(&State, Args, Option<&Entry>, Portion) -> bool,
    /// The end of its second key at which a move between lists pushes.
    pub(crate) destination_end: fn(Args) -> Option<End>,
    /// The part that a request uses of the key at an argument position, unless it needs whole values. Only that travels
    /// between nodes, so the command must describe its changes with [`Keys::replay_as`](crate::engine::keys::Keys::replay_as).
    /// Position 0 stands for the keys that it does not name. It is not asked about keys that it overwrites.
    pub(crate) part_used: Option<fn(Args, usize) -> Part>,
    /// What the request of an [`Extent::Selected`] selects of a value; `None` if it may need all of it.
    pub(crate) select: fn(Args, &Object) -> Option<Selection>,
    /// Whether a request takes from the first of its keys that has elements, and ignores those after it.
    pub(crate) takes_from_first: bool,
    /// Which nodes run a request, if that depends on the subcommand.
    pub(crate) reach: for<'a> fn(&State, &Client, Args<'a>) -> Reach<'a>,
    /// What a request does to its key, if that depends on its options.
    pub(crate) usage: Option<fn(Args) -> &'static [Usage]>,
    /// Whether a request writes only if its key, field or member is missing or differs, or tells its client what was there.
    /// Tombstones do not stop it.
    pub(crate) is_conditional: fn(Args) -> bool,
    /// Whether a request adds to a counter that is not a whole string. Tombstones do not stop it either.
    pub(crate) counts: fn(Args) -> bool,
    /// Whether a request stores strings without needing what was there, not even for its reply.
    pub(crate) replaces: fn(Args) -> bool,
    /// What the upstream servers of warm mode have to list before a request runs.
    pub(crate) lists: fn(&State, &Client, Args) -> Option<Query>,
    /// The expiry that a request gives to its keys or fields.
    pub(crate) expiry: Option<fn(Args<'_>) -> Option<Expiry<'_>>>,
    /// Whether a request may set tags.
    pub(crate) has_tags: fn(Args) -> bool,
    /// Whether the argument at a position is a password or reveals access rights. Logs ask [`Inspect::hides`].
    pub(crate) is_secret: fn(Args, usize) -> bool,
    /// The position at which another request begins among the arguments.
    pub(crate) inner_request: Option<usize>,
    /// The pattern of the keys that a request on the whole keyspace lists.
    pub(crate) key_pattern: fn(Args<'_>) -> Option<&[u8]>,
    /// For a command that may block: its timeout; `None` if the request does not block.
    pub(crate) timeout: fn(Args<'_>) -> Option<Timeout<'_>>,
    /// Why CLUSTER EACH refuses a request, if there is a more helpful reason than the general one.
    pub(crate) refusal_on_each: fn(Args) -> Option<&'static str>,
    /// For a command with [`Fact::Completed`](super::facts::Fact::Completed): the request that runs in place of this one, if any. It has
    /// in its arguments what it needs of the connection, so any node can run it.
    pub(crate) complete: fn(&State, &mut Client, Args) -> Result<Option<OwnedArgs>, CmdError>,
    pub(crate) redefinition: Option<Redefinition>,
    /// For a command whose JSON paths another thread can evaluate.
    pub(crate) paths: Option<Paths>,
    /// For a command that runs in slices: what each node does.
    pub(crate) walk: Option<walk::Begin>,
    /// For a command on all partitions: what the client's node does once all nodes have answered.
    pub(crate) conclude: Option<rounds::Conclude>,
}

/// The functions of a command that may set the sharding or the caches. No key may be written until all nodes know of that.
#[derive(Clone, Copy)]
pub(crate) struct Redefinition {
    /// Whether a request does.
    pub(crate) applies: fn(Args) -> bool,
    /// The databases whose keys it concerns; `None` if the request is invalid, or changes nothing.
    pub(crate) concerned: fn(&State, Args) -> Option<Concerned>,
    /// Whether a request says how a database is to be sharded, even if it is so already.
    pub(crate) names_sharding: fn(Args) -> bool,
    /// Whether a request sets only what all nodes share, so that any node can finish it.
    pub(crate) is_same_everywhere: fn(Args) -> bool,
    /// The error for a request that the cluster cannot carry out, for a reason.
    pub(crate) refusal: fn(Args, &str) -> CmdError,
}

/// The databases whose keys a change of the sharding or of the caches concerns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Concerned {
    /// Those that become unsharded, or sharded.
    pub(crate) resharded: Vec<usize>,
    /// Those that get replicas, or lose them. They must have no keys.
    pub(crate) switched: Vec<usize>,
    /// Those that change between warm and proxy mode.
    pub(crate) upstream: crate::state::warm::switch::Switch,
}

impl Inspect {
    /// The expiry that a request sets, if any.
    #[inline]
    pub(crate) fn expiry_of<'a>(&self, args: Args<'a>) -> Option<Expiry<'a>> {
        self.expiry?(args)
    }

    /// For a command that may block: for how long the request asks to; [`Duration::MAX`] without a limit.
    pub(crate) fn longest_wait(&self, args: Args) -> Option<Duration> {
        let (time, unit) = (self.timeout)(args)?;
        let seconds = str::from_utf8(time).ok().and_then(|time| time.parse::<f64>().ok());
        let limit = seconds.and_then(|seconds| Duration::try_from_secs_f64(seconds * unit).ok());
        Some(limit.filter(|limit| !limit.is_zero()).unwrap_or(Duration::MAX))
    }

    /// Whether logs and monitors must not show the argument `at`, as it is a secret of the request or of one within it.
    pub(crate) fn hides(&self, args: Args, at: usize) -> bool {
        let Some(start) = self.inner_request.filter(|start| at >= *start) else {
            return (self.is_secret)(args, at);
        };
        let inner = args.from(start);
        match super::find(inner).map(|row| row.command.inspect) {
            Ok(inspect) if inspect.inner_request.is_none() => (inspect.is_secret)(inner, at - start),
            // It may be a mistyped or renamed AUTH, be quoted as one word, or be nested to any depth.
            _ => at > start || args[at].contains(&b' '),
        }
    }

    /// The answers for a command that knows no better.
    pub(crate) const NONE: Inspect = Inspect {
        has_news: |_, _, _| true,
        last_read: |_, _, _| StreamId::MIN,
        is_ready: |entry, _| entry.is_some(),
        least_elements: |_| 1,
        group_demand: |_| None,
        spares: |_, _, _, _| false,
        destination_end: |_| None,
        part_used: None,
        select: |_, _| None,
        takes_from_first: false,
        reach: |_, _, _| Reach::Node,
        usage: None,
        is_conditional: |_| false,
        counts: |_| false,
        replaces: |_| false,
        lists: |_, _, _| None,
        expiry: None,
        has_tags: |_| false,
        is_secret: |_, _| false,
        inner_request: None,
        key_pattern: |_| None,
        timeout: |args| Some((args.get(args.len() - 1)?, 1.0)),
        refusal_on_each: |_| None,
        complete: |_, _, _| Ok(None),
        redefinition: None,
        paths: None,
        walk: None,
        conclude: None,
    };

    /// The answers for a command that writes only what is missing.
    pub(crate) const CONDITIONAL: Inspect = Inspect { is_conditional: |_| true, ..Inspect::NONE };

    /// The answers for a command that takes a host, in whose place a URL with a password may be given by mistake.
    pub(crate) const NAMING_HOST: Inspect =
        Inspect { is_secret: |args, at| has_password(&args[at]), ..Inspect::NONE };

    /// The answers for a subcommand that takes options which Shoal does not know. Any of them may be a password.
    pub(crate) const FOREIGN_OPTIONS: Inspect = Inspect { is_secret: |_, at| at > 2, ..Inspect::NONE };

    /// The answers for a command whose arguments from `start` on are another request.
    pub(crate) const fn wrapping(start: usize) -> Inspect {
        Inspect { inner_request: Some(start), ..Inspect::NONE }
    }

    /// The answers for a command that sets this `expiry`.
    pub(crate) const fn expiring(expiry: fn(Args<'_>) -> Option<Expiry<'_>>) -> Inspect {
        Inspect { expiry: Some(expiry), ..Inspect::NONE }
    }

    /// The answers for a command that in these cases `spares` what is promised to a blocked client.
    pub(crate) const fn sparing(spares: fn(&State, Args, Option<&Entry>, Portion) -> bool) -> Inspect {
        Inspect { spares, ..Inspect::NONE }
    }

    /// The answers for a command that adds to a counter.
    pub(crate) const COUNTING: Inspect = Inspect { counts: |_| true, ..Inspect::NONE };

    /// The answers for a command that always stores strings, whatever was there.
    pub(crate) const REPLACING: Inspect = Inspect { replaces: |_| true, ..Inspect::NONE };

    /// The answers for a command that says while it runs what it needs of large values (`engine/keys/copied.rs`).
    pub(crate) const ASKING: Inspect = Inspect::using(|_, _| Part::of(Extent::Undecided));

    /// [`Inspect::ASKING`] for a command that counts members up to the LIMIT at the end of its request. It begins with samples that
    /// suffice if about a quarter of the members count.
    pub(crate) const SAMPLING: Inspect = Inspect::using(|args, _| {
        Part::sample(parse::final_limit(args).map_or(1, |limit| limit.saturating_add(4).saturating_mul(4)))
    });

    /// The answers for a command that uses only what it will `select` of its source.
    pub(crate) const fn selecting(select: fn(Args, &Object) -> Option<Selection>) -> Inspect {
        Inspect { select, ..Inspect::using(|args, _| Part::selected_by(args)) }
    }

    /// The answers for a command that uses these parts of its keys.
    pub(crate) const fn using(part_used: fn(Args, usize) -> Part) -> Inspect {
        Inspect { part_used: Some(part_used), ..Inspect::NONE }
    }

    /// The answers for a command that takes this part from the first of its keys that has elements.
    pub(crate) const fn popping(part_used: fn(Args, usize) -> Part) -> Inspect {
        Inspect { takes_from_first: true, ..Inspect::using(part_used) }
    }

    /// These answers, for a command whose timeout is its first argument, and not its last.
    pub(crate) const fn with_timeout_first(self) -> Inspect {
        Inspect { timeout: |args| Some((args.get(1)?, 1.0)), ..self }
    }
}

/// Which nodes run a subcommand.
pub(crate) enum Reach<'a> {
    /// The client's node.
    Node,
    /// The node that serves this key.
    Key(&'a [u8]),
    /// All nodes, each for the keys that it serves.
    Partitions,
    /// All nodes, as it is about all keys.
    Nodes,
}
