//! A row of the command table, and the context in which its function runs.

use super::facts::ForFollowers;
use super::facts::{Edit, Fact, InProxy};
use super::inspect::Inspect;
use super::inspect::Redefinition;
use super::shape::ReplyShape;
use super::spec::{self, Begin, Find, KeySpec};
use crate::engine::client::Client;
use crate::engine::clock::Clock;
use crate::engine::error::CmdError;
use crate::engine::keys::Keys;
use crate::engine::parse;
use crate::state::State;
use crate::state::stats::WorkerStats;
use crate::text::number::parse_i64;
use shoal_protocol::resp::{Args, Output};
use smallvec::SmallVec;

/// The context of a command's function. The node and its partitions live for `'s`, the connection for `'c`.
pub struct Cx<'s, 'c> {
    /// The state of the node.
    pub(crate) state: &'s State,
    /// The counters of this worker.
    pub(crate) stats: &'s WorkerStats,
    /// The state of the connection.
    pub(crate) client: &'c mut Client,
    /// The partitions entered for this command.
    pub(crate) keys: &'c mut Keys<'s>,
    /// The output for the reply.
    pub(crate) out: &'c mut Output,
    /// The worker's clock.
    pub(crate) clock: &'c mut Clock,
    /// Lets the worker serve its other connections for a moment, if that is possible here.
    pub(crate) pause: Option<&'c dyn Fn()>,
    /// The row of the current command.
    pub(crate) command: &'static Command,
}

/// The function of a command.
pub(crate) type Run = fn(&mut Cx, Args) -> Result<(), CmdError>;

/// A row of the command table.
pub struct Command {
    /// The name in lower case; for a subcommand, `container|name`.
    pub name: &'static str,
    /// Number of arguments, including the name (and subcommand); if negative, the minimum.
    pub(crate) arity: i32,
    /// What the command may do and where it may be called.
    pub flags: Flags,
    /// The positions of keys among the arguments, and the access to them.
    pub keys: &'static [KeySpec],
    /// The documentation group, for most commands also an ACL category.
    pub(crate) group: Group,
    /// ACL categories in addition to those that follow from group and flags.
    pub(crate) categories: Categories,
    /// The Redis version that introduced the command.
    pub(crate) since: &'static str,
    /// A one-line description.
    pub summary: &'static str,
    /// The time a request takes, depending on how many elements, fields or keys it concerns.
    pub(crate) complexity: &'static str,
    /// The Redis version that deprecated the command, and what to use instead.
    pub(crate) deprecated: Option<(&'static str, &'static str)>,
    /// What later versions of Redis or Valkey added: the version and the change, in ascending order.
    pub(crate) history: &'static [(&'static str, &'static str)],
    /// The arguments in Redis's notation.
    pub syntax: &'static str,
    /// The command tips of COMMAND INFO: how cluster-aware clients should send requests and handle replies.
    pub(crate) tips: &'static [&'static str],
    /// The databases that requests refer to by number.
    pub(crate) databases: Databases,
    /// The arguments that name channels.
    pub(crate) channels: Channels,
    /// How a request is executed if its data is on several nodes.
    pub(crate) spread: Spread,
    /// What the engine can find out about a request without running it.
    pub(crate) inspect: &'static Inspect,
    /// Its [`Fact`]s, one bit each.
    facts: u64,
    /// What proxy mode does with it.
    pub(crate) in_proxy: InProxy,
    /// Which part of a value it may change in place.
    pub(crate) edit: Edit,
    /// What followers are sent for it.
    pub(crate) for_followers: ForFollowers,
    /// How its reply differs in RESP3.
    pub(crate) shape: &'static ReplyShape,
    /// The function that runs the command.
    pub(crate) run: Run,
    /// The subcommands of a container.
    pub subcommands: &'static [Command],
}

/// Creates a row. The methods below set the fields that most rows leave at their default.
pub const fn command(name: &'static str, arity: i32, group: Group, run: Run) -> Command {
    Command {
        name,
        arity,
        flags: Flags(0),
        keys: &[],
        group,
        categories: Categories(0),
        since: "1.0.0",
        summary: "",
        complexity: "O(1)",
        deprecated: None,
        history: &[],
        syntax: "",
        tips: &[],
        databases: Databases::None,
        channels: Channels::None,
        spread: Spread::Apart,
        inspect: &Inspect::NONE,
        facts: 0,
        in_proxy: InProxy::ByKeys,
        edit: Edit::Any,
        for_followers: ForFollowers::ByEdit,
        shape: &ReplyShape::Same,
        run,
        subcommands: &[],
    }
}

impl Command {
    /// Sets the flags.
    pub(crate) const fn flags(mut self, flags: Flags) -> Self {
        self.flags = flags;
        self
    }

    /// Sets the positions of keys.
    pub(crate) const fn keys(mut self, keys: &'static [KeySpec]) -> Self {
        self.keys = keys;
        self
    }

    /// Adds ACL categories.
    pub(crate) const fn categories(mut self, categories: Categories) -> Self {
        self.categories = categories;
        self
    }

    /// Sets the documentation.
    pub(crate) const fn doc(
        mut self,
        since: &'static str,
        syntax: &'static str,
        summary: &'static str,
    ) -> Self {
        self.since = since;
        self.syntax = syntax;
        self.summary = summary;
        self
    }

    /// Sets the complexity.
    pub(crate) const fn complexity(mut self, complexity: &'static str) -> Self {
        self.complexity = complexity;
        self
    }

    /// Records since which Redis version the command is deprecated, and what to use instead.
    pub(crate) const fn deprecated(mut self, since: &'static str, instead: &'static str) -> Self {
        self.deprecated = Some((since, instead));
        self
    }

    /// Sets what later versions added.
    pub(crate) const fn history(mut self, history: &'static [(&'static str, &'static str)]) -> Self {
        self.history = history;
        self
    }

    /// Sets the tips.
    pub(crate) const fn tips(mut self, tips: &'static [&'static str]) -> Self {
        self.tips = tips;
        self
    }

    /// Sets the databases that requests refer to by number.
    pub(crate) const fn databases(mut self, databases: Databases) -> Self {
        self.databases = databases;
        self
    }

    /// Sets the arguments that name channels.
    pub(crate) const fn channels(mut self, channels: Channels) -> Self {
        self.channels = channels;
        self
    }

    /// Sets how a request is executed if its data is on several nodes.
    pub(crate) const fn spread(mut self, spread: Spread) -> Self {
        self.spread = spread;
        self
    }

    /// Sets the functions that tell about a request without running it.
    pub(crate) const fn inspect(mut self, inspect: &'static Inspect) -> Self {
        self.inspect = inspect;
        self
    }

    /// Adds a fact.
    pub(crate) const fn fact(mut self, fact: Fact) -> Self {
        self.facts |= 1 << fact as u32;
        self
    }

    /// Sets what proxy mode does with it.
    pub(crate) const fn in_proxy(mut self, in_proxy: InProxy) -> Self {
        self.in_proxy = in_proxy;
        self
    }

    /// Sets which part of a value it may change in place.
    pub(crate) const fn edits(mut self, edit: Edit) -> Self {
        self.edit = edit;
        self
    }

    /// Sets what followers are sent for it.
    pub(crate) const fn exports(mut self, what: ForFollowers) -> Self {
        self.for_followers = what;
        self
    }

    /// Sets how its reply differs in RESP3.
    pub(crate) const fn in_resp3(mut self, shape: &'static ReplyShape) -> Self {
        self.shape = shape;
        self
    }

    /// Makes the command a container.
    pub(crate) const fn subcommands(mut self, rows: &'static [Command]) -> Self {
        self.subcommands = rows;
        self
    }

    /// Whether a fact is true of it.
    #[inline(always)]
    pub(crate) fn is(&self, fact: Fact) -> bool {
        self.facts & 1 << fact as u32 != 0
    }

    /// How a request sets the sharding or the caches, if it does.
    pub(crate) fn redefinition(&self, args: Args) -> Option<Redefinition> {
        self.inspect.redefinition.filter(|redefinition| (redefinition.applies)(args))
    }

    /// Whether a request may change the definitions of search indexes.
    pub(crate) fn redefines_indexes(&self) -> bool {
        self.flags.has(flag::WRITE.or(flag::WHOLE)) && self.inspect.conclude.is_some()
    }

    /// Whether a request may change something, so that it must not run twice.
    pub fn may_change(&self) -> bool {
        self.flags.any(flag::WRITE | flag::MAY_REPLICATE | flag::SCRIPT)
    }

    /// Whether a forwarded request runs as attempts, as blocking ones do (`routing/blocking.rs`). One that has a single key and
    /// does not ask to wait, such as XREAD without BLOCK, is a plain request.
    #[inline]
    pub(crate) fn needs_attempts(&self, args: Args) -> bool {
        self.flags.has(flag::BLOCKING) && !self.uses_one_key_at_once(args)
    }

    #[inline(never)]
    fn uses_one_key_at_once(&self, args: Args) -> bool {
        let mut keys = 0;
        (self.inspect.timeout)(args).is_none()
            && self.keys.iter().all(|spec| spec.visit(args, &mut |_| keys += 1))
            && keys == 1
    }

    /// The databases that a request refers to, of `count` existing ones: for each, the position of the
    /// argument and the number. Empty if any of them does not exist, because the request then fails.
    pub(crate) fn named_databases(&self, args: Args, count: usize) -> SmallVec<(usize, usize), 4> {
        let number = |at: usize| {
            let number = args.get(at).and_then(parse_i64).and_then(|number| usize::try_from(number).ok());
            number.filter(|number| *number < count).map(|number| (at, number))
        };
        match self.databases {
            Databases::None => SmallVec::new(),
            Databases::At(places) => {
                places.iter().map(|at| number(*at)).collect::<Option<_>>().unwrap_or_default()
            }
            Databases::Behind(word, first) => {
                let behind = (first..args.len()).filter(|at| parse::is(&args[*at - 1], word));
                behind.map(number).collect::<Option<_>>().unwrap_or_default()
            }
            Databases::All => (0..count).map(|number| (0, number)).collect(),
        }
    }

    /// Whether requests use keys of the selected database.
    pub(crate) fn is_about_present_database(&self) -> bool {
        let has_keys = || self.keys.iter().any(|spec| spec.usage != spec::NO_KEY);
        let reads_or_writes = self.flags.any(flag::READONLY | flag::WRITE);
        match self.databases {
            Databases::None => reads_or_writes || self.categories.has(category::KEYSPACE) || has_keys(),
            Databases::At(_) | Databases::Behind(..) => has_keys(),
            Databases::All => false,
        }
    }

    /// Whether the command accepts `count` arguments, including the name.
    #[inline]
    pub(crate) fn takes(&self, count: usize) -> bool {
        let arity = self.arity.unsigned_abs() as usize;
        if self.arity < 0 { count >= arity } else { count == arity }
    }
}

/// The databases that requests of a command refer to by number.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Databases {
    /// None; requests use at most the selected database.
    None,
    /// The databases with the numbers at these argument positions.
    At(&'static [usize]),
    /// The databases with the numbers after this word, searched for from an argument position on.
    Behind(&'static str, usize),
    /// All databases.
    All,
}

/// The arguments that name channels, to which a user may have no right.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Channels {
    /// None.
    None,
    /// The first.
    First,
    /// All.
    All,
    /// All; they are patterns.
    Patterns,
}

/// How a request is executed if its data is on several nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Spread {
    /// As a distributed transaction.
    Apart,
    /// Like `Apart`. In addition, if a single node runs the request, replicas receive all its changes or
    /// none, because it changes several keys together.
    Together,
    /// Each node receives a request for its own keys. The number is that of the arguments per key.
    Keys(usize, Merge),
    /// Each node runs the request for its own partitions.
    Partitions(Merge),
    /// Each node runs the request.
    Nodes(Merge),
    /// The node that serves the partition in the cursor runs the request (SCAN).
    Cursor,
    /// The node that serves the slot in the first argument after the name runs the request.
    Slot,
    /// The subcommand decides whether other nodes run the request (DEBUG).
    Subcommand,
}

/// How to combine the replies of several nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Merge {
    /// There is only one reply.
    Only,
    /// Adds up integers.
    Sum,
    /// All replies are the same.
    Same,
    /// Puts the elements of arrays in the positions of their keys.
    Places,
    /// Concatenates arrays.
    Concat,
    /// Picks one of the replies that are not null, at random.
    Random,
    /// Takes the first reply that is not an error.
    Success,
    /// Combines arrays of equal length element by element: takes the greatest number, or for
    /// [`Merge::Counts`] the sum.
    Greatest,
    /// See [`Merge::Greatest`].
    Counts,
    /// Combines names and values: adds up numbers, except those named `memory`, of which it takes the greatest.
    Figures,
    /// Combines arrays without duplicates.
    Union,
    /// Continues a scan on the next node until there are this many elements, as on a single node.
    Scan(usize),
    /// Concatenates memcached items, with a single `END`.
    Items,
    /// Like [`Merge::Items`], but without the `END`: further items follow.
    MoreItems,
}

/// Command flags as listed by COMMAND INFO, and some internal ones at the end.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub struct Flags(pub u32);

impl Flags {
    /// The union of both sets.
    pub(crate) const fn or(self, other: Flags) -> Flags {
        Flags(self.0 | other.0)
    }

    /// Whether all flags of `other` are set.
    #[inline]
    pub const fn has(self, other: Flags) -> bool {
        self.0 & other.0 == other.0
    }

    /// Whether any flag of `other` is set.
    #[inline]
    pub const fn any(self, other: Flags) -> bool {
        self.0 & other.0 != 0
    }
}

impl std::ops::BitOr for Flags {
    type Output = Flags;

    fn bitor(self, other: Flags) -> Flags {
        self.or(other)
    }
}

/// The individual flags. Combine them with [`flags`].
pub mod flag {
    use super::Flags;
    /// May change keys.
    pub const WRITE: Flags = Flags(1);
    /// Reads keys and never changes them.
    pub const READONLY: Flags = Flags(1 << 1);
    /// May increase memory use: rejected when the memory limit is reached.
    pub(crate) const DENYOOM: Flags = Flags(1 << 2);
    /// For administrators.
    pub(crate) const ADMIN: Flags = Flags(1 << 3);
    /// About publish/subscribe.
    pub(crate) const PUBSUB: Flags = Flags(1 << 4);
    /// Not allowed in scripts.
    pub const NOSCRIPT: Flags = Flags(1 << 5);
    /// May block the client.
    pub const BLOCKING: Flags = Flags(1 << 6);
    /// Allowed while data is being loaded.
    pub(crate) const LOADING: Flags = Flags(1 << 7);
    /// Allowed on a node with outdated data.
    pub(crate) const STALE: Flags = Flags(1 << 8);
    /// Not shown by MONITOR.
    pub(crate) const SKIP_MONITOR: Flags = Flags(1 << 9);
    /// Not recorded in the slow log.
    pub(crate) const SKIP_SLOWLOG: Flags = Flags(1 << 10);
    /// Takes constant or logarithmic time.
    pub(crate) const FAST: Flags = Flags(1 << 11);
    /// Allowed before authentication.
    pub(crate) const NO_AUTH: Flags = Flags(1 << 12);
    /// Not allowed inside MULTI.
    pub const NO_MULTI: Flags = Flags(1 << 13);
    /// The positions of its keys are not fixed.
    pub(crate) const MOVABLE_KEYS: Flags = Flags(1 << 14);
    /// Allowed while a script exceeds its time limit.
    pub(crate) const ALLOW_BUSY: Flags = Flags(1 << 15);
    /// May publish or log data that other nodes must receive, although it changes no key.
    pub(crate) const MAY_REPLICATE: Flags = Flags(1 << 16);
    /// Not allowed while data is loaded in the background.
    pub(crate) const NO_ASYNC_LOADING: Flags = Flags(1 << 17);
    /// Allowed on a slot being imported, without ASKING.
    pub(crate) const ASKING: Flags = Flags(1 << 18);
    /// Keys are optional.
    pub(crate) const NO_MANDATORY_KEYS: Flags = Flags(1 << 19);
    /// Belongs to a module in Redis. It follows from the group.
    pub(crate) const MODULE: Flags = Flags(1 << 20);
    /// Internal: concerns the bit of a string whose offset follows the key.
    pub(crate) const ONE_BIT: Flags = Flags(1 << 22);
    /// Internal: once blocked on a key, answers with an error if the key goes or changes its type.
    pub(crate) const NEEDS_KEY: Flags = Flags(1 << 23);
    /// Internal: works on the whole keyspace, one partition after another; EXEC enters all partitions for it.
    pub(crate) const WHOLE: Flags = Flags(1 << 24);
    /// Internal, with WHOLE: enters all partitions at once even outside EXEC.
    pub(crate) const ATOMIC: Flags = Flags(1 << 25);
    /// Internal: replicas receive the result instead of the command, as they must if it is random.
    pub(crate) const BY_RESULT: Flags = Flags(1 << 26);
    /// Internal: EXEC, which runs the queued commands.
    pub(crate) const EXEC: Flags = Flags(1 << 27);
    /// Internal: stores strings as they were sent.
    pub(crate) const KEEPS_STRINGS: Flags = Flags(1 << 28);
    /// Internal: acts on a transaction that is being queued, instead of being queued in it.
    pub(crate) const RUNS_IN_MULTI: Flags = Flags(1 << 30);
    /// Internal: runs or changes scripts, for which it must take the script lock.
    pub(crate) const SCRIPT: Flags = Flags(1 << 31);
}

/// Combines several flags.
pub(crate) const fn flags<const N: usize>(all: [Flags; N]) -> Flags {
    let (mut sum, mut i) = (Flags(0), 0);
    while i < N {
        sum = sum.or(all[i]);
        i += 1;
    }
    sum
}

/// A set of ACL categories.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Categories(pub u32);

impl Categories {
    /// The union of both sets.
    pub(crate) const fn or(self, other: Categories) -> Categories {
        Categories(self.0 | other.0)
    }

    /// Whether the set contains all of `other`.
    pub(crate) const fn has(self, other: Categories) -> bool {
        self.0 & other.0 == other.0
    }
}

/// ACL categories that do not follow from a command's group and flags.
pub(crate) mod category {
    use super::Categories;
    /// Works on keys of any type.
    pub(crate) const KEYSPACE: Categories = Categories(1);
    /// Can harm the server.
    pub(crate) const DANGEROUS: Categories = Categories(1 << 1);
    /// About the connection.
    pub(crate) const CONNECTION: Categories = Categories(1 << 2);
    /// Works on sets, but belongs to another group.
    pub(crate) const SET: Categories = Categories(1 << 3);
    /// Works on sorted sets, but belongs to another group.
    pub(crate) const SORTED_SET: Categories = Categories(1 << 4);
    /// Works on lists, but belongs to another group.
    pub(crate) const LIST: Categories = Categories(1 << 5);
    /// For administrators, but harmless.
    pub(crate) const ADMIN: Categories = Categories(1 << 6);
    /// Is fast. For the commands of modules, that does not follow from the flag.
    pub(crate) const FAST: Categories = Categories(1 << 7);
    /// Is slow, likewise.
    pub(crate) const SLOW: Categories = Categories(1 << 8);
    /// Neither reads nor writes, whatever its flags say: it is about the definition of an index.
    pub(crate) const NO_ACCESS: Categories = Categories(1 << 9);
}

/// The groups of COMMAND DOCS.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[expect(missing_docs, reason = "the names say it")]
pub enum Group {
    Generic,
    String,
    Bitmap,
    Hash,
    List,
    Set,
    SortedSet,
    HyperLogLog,
    Geo,
    Stream,
    PubSub,
    Transactions,
    Scripting,
    Connection,
    Server,
    Cluster,
    Sentinel,
    Json,
    Bloom,
    Search,
}

/// Replies to HELP of a container with the `lines` on its subcommands, in the format of Redis.
pub(crate) fn reply_help(out: &mut Output, container: &str, lines: &[&str]) {
    out.array(lines.len() + 3);
    out.simple(format!("{container} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"));
    lines.iter().for_each(|line| out.simple(line));
    out.simple("HELP");
    out.simple("    Print this help.");
}

impl Command {
    /// Whether the command belongs to the ACL category `name`.
    pub(crate) fn is_in_category(&self, name: &str) -> bool {
        let flags = self.flags;
        let explicit = |category: Categories| self.categories.0 & category.0 != 0;
        // A container does nothing itself; the categories of its subcommands apply.
        let grouped = |group| self.group == group && self.subcommands.is_empty();
        match name {
            "keyspace" => explicit(category::KEYSPACE),
            "read" | "write" if explicit(category::NO_ACCESS) => false,
            "read" => flags.has(flag::READONLY) && self.group != Group::Scripting,
            "write" => flags.has(flag::WRITE),
            "set" => grouped(Group::Set) || explicit(category::SET),
            "sortedset" => grouped(Group::SortedSet) || explicit(category::SORTED_SET),
            "list" => grouped(Group::List) || explicit(category::LIST),
            "hash" => grouped(Group::Hash),
            "string" => grouped(Group::String),
            "bitmap" => grouped(Group::Bitmap),
            "hyperloglog" => grouped(Group::HyperLogLog),
            "geo" => grouped(Group::Geo),
            "stream" => grouped(Group::Stream),
            "pubsub" => flags.has(flag::PUBSUB),
            "admin" => flags.has(flag::ADMIN) || explicit(category::ADMIN),
            "fast" if self.group.module().is_some() => explicit(category::FAST),
            "slow" if self.group.module().is_some() => explicit(category::SLOW),
            "fast" => flags.has(flag::FAST),
            "slow" => !flags.has(flag::FAST),
            "blocking" => flags.has(flag::BLOCKING),
            "dangerous" => flags.has(flag::ADMIN) || explicit(category::DANGEROUS),
            "connection" => grouped(Group::Connection) || explicit(category::CONNECTION),
            "transaction" => grouped(Group::Transactions),
            "scripting" => grouped(Group::Scripting),
            "bloom" => grouped(Group::Bloom),
            "search" => grouped(Group::Search),
            "json" => grouped(Group::Json),
            _ => false,
        }
    }

    /// The flags, including those that follow from the group and the key specifications.
    pub(crate) fn all_flags(&self) -> Flags {
        let movable =
            |spec: &KeySpec| !matches!((spec.begin, spec.find), (Begin::Index(_), Find::Range { .. }));
        let flags = if self.group.module().is_some() { self.flags | flag::MODULE } else { self.flags };
        if self.keys.iter().any(movable) { flags | flag::MOVABLE_KEYS } else { flags }
    }

    /// First key, last key (from the end if negative) and step, for clients that do not support key
    /// specifications; zeros if the keys are not such a range.
    pub(crate) fn key_range(&self) -> (i64, i64, i64) {
        let range = |spec: &KeySpec| match (spec.begin, spec.find) {
            (Begin::Index(first), Find::Range { last, step, .. }) => {
                let last = i64::from(last);
                Some((first as i64, if last >= 0 { first as i64 + last } else { last }, step as i64))
            }
            _ => None,
        };
        if let [only] = self.keys {
            return range(only).unwrap_or_default();
        }
        // Adjacent ranges with a step of one are merged.
        let mut whole: Option<(i64, i64)> = None;
        for (first, last, step) in self.keys.iter().filter_map(range) {
            let follows = whole.is_none_or(|(_, end)| end == first - 1);
            if step != 1 || !follows {
                return (0, 0, 0);
            }
            whole = Some((whole.map_or(first, |(start, _)| start), last));
        }
        whole.map_or((0, 0, 0), |(first, last)| (first, last, 1))
    }
}

impl Group {
    /// The name of the module that has its commands in Redis.
    pub(crate) fn module(self) -> Option<&'static str> {
        match self {
            Group::Json => Some("ReJSON"),
            Group::Bloom => Some("bf"),
            Group::Search => Some("search"),
            _ => None,
        }
    }

    /// The name of the group in COMMAND DOCS.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Group::Generic => "generic",
            Group::String => "string",
            Group::Bitmap => "bitmap",
            Group::Hash => "hash",
            Group::List => "list",
            Group::Set => "set",
            Group::SortedSet => "sorted-set",
            Group::HyperLogLog => "hyperloglog",
            Group::Geo => "geo",
            Group::Stream => "stream",
            Group::PubSub => "pubsub",
            Group::Transactions => "transactions",
            Group::Scripting => "scripting",
            Group::Connection => "connection",
            Group::Server => "server",
            Group::Cluster => "cluster",
            Group::Sentinel => "sentinel",
            Group::Json | Group::Bloom | Group::Search => "module",
        }
    }
}
