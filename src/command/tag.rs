//! Commands on tags: they attach tags to a key, and find or remove the keys that have any or all of some tags.
//!
//! Each partition has its own index (`store/db/index.rs`), so a search visits all partitions, as KEYS does. It skips
//! the keys that the user has no right to.

use super::keyspace::database::{Walk, scan_partitions};
use crate::engine::admit::permission::KeyFilter;
use crate::engine::error::{self, CmdError};
use crate::engine::keys::Keys;
use crate::engine::parse::{self, is};
use crate::engine::run::walk;
use crate::engine::scan;
use crate::engine::table::command::{
    Command, Cx, Flags, Group, Merge, Run, Spread, category, command, flag, flags,
};
use crate::engine::table::facts::{Fact, ForFollowers};
use crate::engine::table::inspect::Inspect;
use crate::engine::table::spec;
use crate::engine::tagged::{Selection, exceeded};
use crate::state::acl::selector::Access;
use crate::store::attachment::OwnedTags;
use crate::store::budget::Budget;
use crate::store::entry::Entry;
use crate::store::extra::Extra;
use crate::store::table::Keyed;
use shoal_protocol::resp::{Args, Output};

const SEARCH: Flags = flags([flag::READONLY, flag::WHOLE]);

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[
    row("tag.del", -3, walk::at_once)
        .inspect(&Inspect { walk: Some(tag_del), ..Inspect::NONE })
        .fact(Fact::Sliced)
        .spread(Spread::Partitions(Merge::Sum))
        .flags(flags([flag::WRITE, flag::WHOLE, flag::BY_RESULT]))
        .complexity("O(N) where N is the number of keys with the tags")
        .doc(SINCE, "<ANY | ALL> tag [tag ...]", "Deletes the keys that have any or all of some tags."),
    row("tag.get", 2, tag_get)
        .fact(Fact::UsesExtras)
        .flags(flag::READONLY)
        .keys(spec::READ)
        .complexity("O(N) where N is the number of tags")
        .doc(SINCE, "key", "Returns the tags of a key."),
    row("tag.keys", -3, tag_keys)
        .spread(Spread::Partitions(Merge::Concat))
        .flags(SEARCH.or(flag::ATOMIC))
        .tips(&["nondeterministic_output_order"])
        .complexity("O(N) where N is the number of keys with the tags")
        .doc(SINCE, "<ANY | ALL> tag [tag ...]", "Returns the keys that have any or all of some tags."),
    row("tag.scan", -5, tag_scan)
        .spread(Spread::Cursor)
        .flags(SEARCH)
        .tips(&["nondeterministic_output"])
        .complexity("O(1) for each call")
        .doc(
            SINCE,
            "cursor <ANY | ALL> tag-count tag [tag ...] [COUNT count]",
            "Iterates over the keys that have any or all of some tags.",
        ),
    row("tag.set", -2, tag_set)
        .exports(ForFollowers::Holding(Extra::Tags))
        .fact(Fact::UsesExtras)
        .flags(flags([flag::WRITE, flag::DENYOOM]))
        .keys(spec::UPDATE)
        .complexity("O(N) where N is the number of tags")
        .doc(SINCE, "key [tag [tag ...]]", "Replaces the tags of a key."),
];

/// The version that COMMAND DOCS gives for commands that only Shoal has: no version of Redis is too old for them.
pub(super) const SINCE: &str = "1.0.0";

const BAD_COUNT: CmdError =
    CmdError::new("ERR the number of tags does not match the arguments that follow it");

const fn row(name: &'static str, arity: i32, run: Run) -> Command {
    command(name, arity, Group::Generic, run).categories(category::KEYSPACE)
}

/// The arguments that the number after `*at` counts; advances `*at` to the last of them.
fn counted<'a>(args: &Args<'a>, at: &mut usize) -> Result<Args<'a>, CmdError> {
    let count = parse::at_least(0, parse::operand(args, at)?, BAD_COUNT)?;
    let rest = Some(args.from(*at + 1)).filter(|rest| count <= rest.len()).ok_or(BAD_COUNT)?;
    *at += count;
    Ok(rest.first(count))
}

/// Parses the option `TAGS count tag...` at `*at`, and advances `*at` to its last argument.
pub(super) fn option(args: &Args, at: &mut usize) -> Result<OwnedTags, CmdError> {
    OwnedTags::new(counted(args, at)?.iter()).map_err(exceeded)
}

/// TAG.SET key [tag ...]
fn tag_set(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let tags = OwnedTags::new(args.from(2).iter()).map_err(exceeded)?;
    // A standby follows the changes that the State Server makes to that tag.
    if !cx.keys.is_importing()
        && cx.keys.peek(&args[1]).is_some_and(|entry| entry.attachment().is_of_session())
    {
        return Err(CmdError::new(
            "ERR the key is a session of the State Server, whose tag holds its timeout",
        ));
    }
    let exists = cx.keys.set_tags(&args[1], tags.as_tags());
    cx.out.int(exists.into());
    Ok(())
}

/// TAG.GET key
fn tag_get(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let tags =
        cx.keys.read_untouched(&args[1]).map(|entry| Entry::attachment(entry).tags).unwrap_or_default();
    cx.out.array(tags.iter().count());
    tags.iter().for_each(|tag| cx.out.bulk(tag));
    Ok(())
}

/// TAG.KEYS <ANY | ALL> tag [tag ...]
fn tag_keys(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let filter = KeyFilter::new(cx.state, cx.client, cx.command, args, Access::READ)?;
    let selection = Selection::new(&args[1], args.from(2), filter)?;
    let (db, due_ms) = (cx.keys.db, cx.keys.due_ms);
    let (array, mut len, mut budget) = (cx.out.deferred_array(), 0, usize::MAX);
    for partition in cx.state.keyspace.sharding().partitions(db) {
        cx.keys.visit(partition, |partition| {
            selection.scan(&partition.dbs[db], 0, &mut budget, |entry| {
                if !entry.is_expired(due_ms) {
                    cx.out.bulk(entry.key());
                    len += 1;
                }
            });
        });
    }
    cx.out.set_deferred(array, len);
    Ok(())
}

/// TAG.SCAN cursor <ANY | ALL> tag-count tag [tag ...] [COUNT count]
fn tag_scan(cx: &mut Cx, args: Args) -> Result<(), CmdError> {
    let (cursor, mut at) = (scan::cursor(&args[1])?, 2);
    let filter = KeyFilter::new(cx.state, cx.client, cx.command, args, Access::READ)?;
    let selection = Selection::new(&args[2], counted(&args, &mut at)?, filter)?;
    if args.get(at + 1).is_some_and(|word| !is(word, "count")) || args.len() > at + 3 {
        return Err(error::SYNTAX);
    }
    let count = scan::Options::parse(args, at + 1, |_, _| Ok(false))?.count;
    let range = cx.state.keyspace.sharding().partitions(cx.keys.db);
    scan_partitions(
        cx,
        cursor,
        Walk { range, count, is_alone: false, lists_stale: None },
        |db, cursor, left, found| selection.scan(db, cursor, left, found),
    );
    Ok(())
}

/// TAG.DEL <ANY | ALL> tag [tag ...]
fn tag_del(request: &walk::Request) -> Result<Box<dyn walk::Walk>, CmdError> {
    Removal::selection(request)?;
    Ok(Box::<Removal>::default())
}

/// How far a TAG.DEL has come.
#[derive(Default)]
struct Removal {
    cursor: u64,
    removed: i64,
}

impl Removal {
    /// The time that it takes to remove a key, and to prepare for a tag.
    const KEY_NS: usize = 650;
    const TAG_NS: usize = 50;

    fn selection<'a>(request: &walk::Request<'a>) -> Result<Selection<'a>, CmdError> {
        Selection::new(&request.args[1], request.args.from(2), request.filter.clone())
    }
}

impl walk::Walk for Removal {
    fn step(
        &mut self,
        keys: &mut Keys,
        request: &walk::Request,
        partition: u8,
        budget: &mut Budget,
    ) -> Result<bool, CmdError> {
        let allowed = budget.left_ns().div_ceil(Removal::KEY_NS);
        let mut left = allowed;
        self.removed += Removal::selection(request)?.remove(keys, partition, &mut self.cursor, &mut left);
        budget.spend((allowed - left) * Removal::KEY_NS + request.args.len() * Removal::TAG_NS);
        Ok(self.cursor == 0)
    }

    fn restart(&mut self) {
        self.cursor = 0;
    }

    fn answer(&mut self, out: &mut Output) {
        out.int(self.removed);
    }

    fn has_counted(&self) -> bool {
        self.removed > 0
    }
}
