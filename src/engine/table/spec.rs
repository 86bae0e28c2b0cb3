//! The positions of keys among a command's arguments, in the terms of Redis (the key specifications of
//! COMMAND INFO).

use super::facts::Fact;
use Usage::{Access, Delete, Incomplete, Insert, NotKey, OW, RM, RO, RW, Update, VariableFlags};
use shoal_protocol::resp::Args;

/// Where the search for keys begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Begin {
    /// At this argument; 0 is the command name.
    Index(usize),
    /// After this word, searched for from this argument on (backwards from the end if negative).
    Keyword(&'static str, i32),
    /// At no argument: SORT derives the names of these keys from the elements and the patterns of BY and GET.
    SortPatterns,
    /// After the last STORE of SORT.
    SortStore,
}

/// How the keys are found from there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Find {
    /// Every `step`th argument up to `last`: 0 is the first one itself, negative values count from the end.
    /// With a `limit` above 1, only the first 1/limit of the remaining arguments are keys.
    Range {
        /// The last key.
        last: i32,
        /// Distance between keys.
        step: usize,
        /// If above 1, the divisor of the number of remaining arguments.
        limit: usize,
    },
    /// There is a key count at `count`, and the keys begin at `first`, both relative to the start.
    Count {
        /// The position of the count.
        count: usize,
        /// The position of the first key.
        first: usize,
        /// Distance between keys.
        step: usize,
    },
}

/// What a command does to its keys, in the terms of COMMAND INFO. ACL rules follow from it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Usage {
    /// Reads them.
    RO,
    /// Reads and changes them.
    RW,
    /// Overwrites them.
    OW,
    /// Removes them.
    RM,
    /// Returns or copies data, not only metadata.
    Access,
    /// Changes data.
    Update,
    /// Adds data.
    Insert,
    /// Removes data.
    Delete,
    /// They are not keys, although they belong to slots.
    NotKey,
    /// The specification does not find all keys.
    Incomplete,
    /// The access depends on other arguments.
    VariableFlags,
}

/// A specification of some of a command's keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeySpec {
    /// Where the search begins.
    pub(crate) begin: Begin,
    /// How the keys are found.
    pub(crate) find: Find,
    /// The access to the keys.
    pub usage: &'static [Usage],
}

const fn at(begin: usize, last: i32, step: usize, usage: &'static [Usage]) -> KeySpec {
    KeySpec { begin: Begin::Index(begin), find: Find::Range { last, step, limit: 0 }, usage }
}

/// The index of the only key of a command with these specifications, if it is fixed; otherwise 0.
pub(crate) fn only_key(specs: &[KeySpec]) -> usize {
    match specs {
        [KeySpec { begin: Begin::Index(at), find: Find::Range { last: 0, .. }, .. }] => *at,
        _ => 0,
    }
}

/// Divides a request that is split by its keys: into its name and the arguments of single keys, and the arguments after
/// those, which every part needs.
pub(crate) fn own_and_common<'a>(specs: &[KeySpec], args: Args<'a>) -> (Args<'a>, Args<'a>) {
    let own = match specs {
        [KeySpec { find: Find::Range { last: -2, .. }, .. }] => args.len() - 1,
        _ => args.len(),
    };
    (args.first(own), args.from(own))
}

const fn counted(begin: usize, usage: &'static [Usage]) -> KeySpec {
    KeySpec { begin: Begin::Index(begin), find: Find::Count { count: 0, first: 1, step: 1 }, usage }
}

const fn behind(word: &'static str, from: i32) -> KeySpec {
    KeySpec {
        begin: Begin::Keyword(word, from),
        find: Find::Range { last: 0, step: 1, limit: 0 },
        usage: &[OW, Update],
    }
}

const fn of_sort(begin: Begin, usage: &'static [Usage]) -> KeySpec {
    KeySpec { begin, find: Find::Range { last: 0, step: 1, limit: 0 }, usage }
}

/// One key, which the command reads.
pub(crate) const READ: &[KeySpec] = &[at(1, 0, 1, &[RO, Access])];
/// One key, of which the command reads only metadata.
pub(crate) const READ_META: &[KeySpec] = &[at(1, 0, 1, &[RO])];
/// One key, which is overwritten.
pub(crate) const OVERWRITE: &[KeySpec] = &[at(1, 0, 1, &[OW, Update])];
/// One key, which is changed.
pub(crate) const UPDATE: &[KeySpec] = &[at(1, 0, 1, &[RW, Update])];
/// One key, which is read and changed.
pub(crate) const ACCESS_UPDATE: &[KeySpec] = &[at(1, 0, 1, &[RW, Access, Update])];
/// One key, from which elements are read and removed.
pub(crate) const ACCESS_DELETE: &[KeySpec] = &[at(1, 0, 1, &[RW, Access, Delete])];
/// One key, to which elements are added.
pub(crate) const INSERT: &[KeySpec] = &[at(1, 0, 1, &[RW, Insert])];
/// One key, from which elements are removed.
pub(crate) const DELETE: &[KeySpec] = &[at(1, 0, 1, &[RW, Delete])];
/// One key, which is changed and from which elements are removed.
pub(crate) const UPDATE_DELETE: &[KeySpec] = &[at(1, 0, 1, &[RW, Update, Delete])];
/// The key of DELEX, which is compared before with some options.
pub(crate) const DELEX: &[KeySpec] = &[at(1, 0, 1, &[RW, Delete, VariableFlags])];
/// All arguments are keys that are read.
pub(crate) const READ_ALL: &[KeySpec] = &[at(1, -1, 1, &[RO, Access])];
/// All arguments are keys of which only metadata is read.
pub(crate) const READ_META_ALL: &[KeySpec] = &[at(1, -1, 1, &[RO])];
/// One key, which is removed.
pub(crate) const REMOVE: &[KeySpec] = &[at(1, 0, 1, &[RM, Delete])];
/// All arguments are keys that are removed.
pub(crate) const DELETE_ALL: &[KeySpec] = &[at(1, -1, 1, &[RM, Delete])];
/// Alternating keys and values.
pub(crate) const OVERWRITE_PAIRS: &[KeySpec] = &[at(1, -1, 2, &[OW, Update])];
/// The key of SET, which is read only with some options.
pub(crate) const SET: &[KeySpec] = &[at(1, 0, 1, &[RW, Access, Update, VariableFlags])];
/// One key, which is written if it does not exist.
pub(crate) const OVERWRITE_IF_ABSENT: &[KeySpec] = &[at(1, 0, 1, &[OW, Insert])];
/// Alternating keys and values, written if none of the keys exists.
pub(crate) const INSERT_PAIRS: &[KeySpec] = &[at(1, -1, 2, &[OW, Insert])];
/// A count, then that many alternating keys and values.
pub(crate) const OVERWRITE_COUNTED_PAIRS: &[KeySpec] = &[KeySpec {
    begin: Begin::Index(1),
    find: Find::Count { count: 0, first: 1, step: 2 },
    usage: &[OW, Update],
}];
/// A key from which an element is removed and one to which it is added.
pub(crate) const MOVE: &[KeySpec] = &[at(1, 0, 1, &[RW, Access, Delete]), at(2, 0, 1, &[RW, Insert])];
/// Keys from which elements are read and removed, then one other argument.
pub(crate) const ACCESS_DELETE_BUT_LAST: &[KeySpec] = &[at(1, -2, 1, &[RW, Access, Delete])];
/// A count, then that many keys from which elements are read and removed.
pub(crate) const ACCESS_DELETE_COUNTED: &[KeySpec] = &[counted(1, &[RW, Access, Delete])];
/// Another argument, a count, then that many keys from which elements are read and removed.
pub(crate) const ACCESS_DELETE_COUNTED_SECOND: &[KeySpec] = &[counted(2, &[RW, Access, Delete])];
/// A destination, then sources up to the end.
pub(crate) const STORE_ALL: &[KeySpec] = &[at(1, 0, 1, &[OW, Update]), at(2, -1, 1, &[RO, Access])];
/// A destination, then one source.
pub(crate) const STORE_ONE: &[KeySpec] = &[at(1, 0, 1, &[OW, Update]), at(2, 0, 1, &[RO, Access])];
/// Another argument, a destination, then sources up to the end.
pub(crate) const STORE_ALL_SECOND: &[KeySpec] = &[at(2, 0, 1, &[OW, Update]), at(3, -1, 1, &[RO, Access])];
/// A destination that is read and extended, then sources up to the end.
pub(crate) const MERGE_ALL: &[KeySpec] = &[at(1, 0, 1, &[RW, Access, Insert]), at(2, -1, 1, &[RO, Access])];
/// All arguments are keys that are read; the command may cache data in them.
pub(crate) const ACCESS_ALL: &[KeySpec] = &[at(1, -1, 1, &[RW, Access])];
/// The key of a subcommand, which is read and may be changed.
pub(crate) const SUB_ACCESS: &[KeySpec] = &[at(2, 0, 1, &[RW, Access])];
/// Two keys that are read.
pub(crate) const READ_TWO: &[KeySpec] = &[at(1, 1, 1, &[RO, Access])];
/// The keys of GEORADIUS: a source, and a destination after either of two words.
pub(crate) const GEO_STORE_BY_POINT: &[KeySpec] =
    &[at(1, 0, 1, &[RO, Access]), behind("STORE", 6), behind("STOREDIST", 6)];
/// The keys of GEORADIUSBYMEMBER: as for GEORADIUS, with one argument less before the words.
pub(crate) const GEO_STORE_BY_MEMBER: &[KeySpec] =
    &[at(1, 0, 1, &[RO, Access]), behind("STORE", 5), behind("STOREDIST", 5)];
/// A destination, then sources up to the end, as Redis 7 declares them for SINTERSTORE.
pub(crate) const UPDATE_STORE_ALL: &[KeySpec] = &[at(1, 0, 1, &[RW, Update]), at(2, -1, 1, &[RO, Access])];
/// A count, then that many sources.
pub(crate) const READ_COUNTED: &[KeySpec] = &[counted(1, &[RO, Access])];
/// A script, a count, then that many keys with unrestricted access.
pub(crate) const SCRIPT: &[KeySpec] = &[counted(2, &[RW, Access, Update])];
/// A script, a count, then that many keys that are read.
pub(crate) const SCRIPT_READ: &[KeySpec] = &[counted(2, &[RO, Access])];
/// A destination, a count, then that many sources.
pub(crate) const STORE_COUNTED: &[KeySpec] = &[at(1, 0, 1, &[OW, Update]), counted(2, &[RO, Access])];
/// The key of a subcommand, which is read.
pub(crate) const SUB_READ: &[KeySpec] = &[at(2, 0, 1, &[RO, Access])];
/// The key of a subcommand, of which only metadata is read.
pub(crate) const SUB_READ_META: &[KeySpec] = &[at(2, 0, 1, &[RO])];
/// The key of a subcommand, to which elements are added.
pub(crate) const SUB_INSERT: &[KeySpec] = &[at(2, 0, 1, &[RW, Insert])];
/// The key of a subcommand, from which elements are removed.
pub(crate) const SUB_DELETE: &[KeySpec] = &[at(2, 0, 1, &[RW, Delete])];
/// The key of a subcommand, which is changed.
pub(crate) const SUB_UPDATE: &[KeySpec] = &[at(2, 0, 1, &[RW, Update])];
/// A subcommand's key, which is overwritten.
pub(crate) const SUB_OVERWRITE: &[KeySpec] = &[at(2, 0, 1, &[OW, Update])];

/// One key, which is changed in a way that COMMAND INFO does not tell.
pub(crate) const CHANGE: &[KeySpec] = &[at(1, 0, 1, &[RW])];
/// Such keys, each with two more arguments.
pub(crate) const CHANGE_TRIPLES: &[KeySpec] = &[at(1, -1, 3, &[RW])];
/// Keys that are read, then one other argument.
pub(crate) const READ_BUT_LAST: &[KeySpec] = &[at(1, -2, 1, &[RO, Access])];

/// A key that is removed and one that replaces it.
pub(crate) const RENAME: &[KeySpec] = &[at(1, 0, 1, &[RW, Access, Delete]), at(2, 0, 1, &[OW, Update])];
/// A key that is removed and one that replaces it if it does not exist.
pub(crate) const RENAME_IF_ABSENT: &[KeySpec] =
    &[at(1, 0, 1, &[RW, Access, Delete]), at(2, 0, 1, &[OW, Insert])];
/// A key that is read and one that is overwritten.
pub(crate) const COPY: &[KeySpec] = &[at(1, 0, 1, &[RO, Access]), at(2, 0, 1, &[OW, Update])];
/// The keys of SORT: sorted, read through patterns, and the destination.
pub(crate) const SORT: &[KeySpec] = &[
    at(1, 0, 1, &[RO, Access]),
    of_sort(Begin::SortPatterns, &[RO, Access]),
    of_sort(Begin::SortStore, &[OW, Update]),
];
/// The keys of SORT_RO: sorted, and read through patterns.
pub(crate) const SORT_RO: &[KeySpec] =
    &[at(1, 0, 1, &[RO, Access]), of_sort(Begin::SortPatterns, &[RO, Access])];

/// The keys of MIGRATE: one among its other arguments, or several after the word KEYS.
pub(crate) const MIGRATE: &[KeySpec] = &[
    at(3, 0, 1, &[RW, Access, Delete]),
    KeySpec {
        begin: Begin::Keyword("KEYS", -2),
        find: Find::Range { last: -1, step: 1, limit: 0 },
        usage: &[RW, Access, Delete, Incomplete],
    },
];

/// A name that belongs to a slot but is not a key.
pub(crate) const NOT_KEYS: &[KeySpec] = &[at(1, 0, 1, NO_KEY)];
/// Names that belong to slots but are not keys.
pub(crate) const NOT_KEYS_ALL: &[KeySpec] = &[at(1, -1, 1, NO_KEY)];

/// The usage of names that belong to a slot but are not keys.
pub(crate) const NO_KEY: &[Usage] = &[NotKey];

/// Visits the keys of a request and the access to each; returns false if the arguments do not match the
/// command's specifications.
pub(crate) fn visit(
    command: &super::command::Command,
    args: Args,
    visit: &mut impl FnMut(usize, &'static [Usage]),
) -> bool {
    // The argument of MIGRATE for a single key is empty if KEYS is used.
    let is_void = |at: usize| command.is(Fact::Transfers) && at == 3 && args[at].is_empty();
    command.keys.iter().filter(|spec| spec.usage != NO_KEY).fold(true, |fits, spec| {
        let usage = command.inspect.usage.map_or(spec.usage, |usage| usage(args));
        fits & spec.visit(args, &mut |at| {
            if !is_void(at) {
                visit(at, usage);
            }
        })
    })
}

impl KeySpec {
    /// Visits the index of each key in `args`; returns false if the arguments do not match the specification.
    pub(crate) fn visit(&self, args: Args<'_>, visit: &mut impl FnMut(usize)) -> bool {
        if let (Begin::Keyword(word, from @ 1..), Find::Range { last: 0, .. }) = (self.begin, self.find) {
            if let Some(at) = geo_store(args, from as usize).filter(|at| is(args, *at, word)) {
                visit(at + 1);
            }
            return true;
        }
        let Some(begin) = self.begin(args) else { return true };
        if begin >= args.len() {
            return false;
        }
        match self.find {
            Find::Range { last: 0, .. } => visit(begin),
            Find::Range { last, step, limit } => {
                let mut end =
                    if last > 0 { begin + last as usize + 1 } else { args.len() - (-last - 1) as usize };
                if limit > 1 {
                    end = begin + (end.saturating_sub(begin)) / limit;
                }
                (begin..end.min(args.len())).step_by(step).for_each(visit);
            }
            Find::Count { count, first, step } => {
                let number = args.get(begin + count).and_then(crate::text::number::parse_i64);
                let Some(number) = number.and_then(|n| usize::try_from(n).ok()) else { return false };
                let first = begin + first;
                if number == 0 || number > args.len().saturating_sub(first).div_ceil(step) {
                    return false;
                }
                (0..number).for_each(|key| visit(first + key * step));
            }
        }
        true
    }

    /// Whether the keys may be arbitrary, so that visiting does not find all of them.
    pub(crate) fn is_open(&self, args: Args<'_>) -> bool {
        self.begin == Begin::SortPatterns && {
            let mut open = false;
            sort_options(args, |word, operand| {
                open |= matches!(word, SortWord::By | SortWord::Get) && args[operand].contains(&b'*');
            });
            open
        }
    }

    #[inline(always)]
    fn begin(&self, args: Args<'_>) -> Option<usize> {
        if let Begin::Index(index) = self.begin { Some(index) } else { self.search_begin(args) }
    }

    fn search_begin(&self, args: Args<'_>) -> Option<usize> {
        match self.begin {
            Begin::SortPatterns => None,
            Begin::SortStore => {
                let mut last = None;
                sort_options(args, |word, operand| {
                    if word == SortWord::Store {
                        last = Some(operand);
                    }
                });
                last
            }
            Begin::Index(index) => Some(index),
            Begin::Keyword("STREAMS", _) => streams(args).map(|at| at + 1),
            Begin::Keyword("KEYS", _) => migrated(args).map(|at| at + 1),
            Begin::Keyword(word, from) => {
                let is_word = |&index: &usize| args[index].eq_ignore_ascii_case(word.as_bytes());
                let found = if from >= 0 {
                    (from as usize..args.len()).find(is_word)
                } else {
                    (1..args.len().saturating_sub((-from - 1) as usize)).rev().find(is_word)
                };
                found.map(|index| index + 1)
            }
        }
    }
}

fn is(args: Args<'_>, at: usize, word: &str) -> bool {
    args[at].eq_ignore_ascii_case(word.as_bytes())
}

/// The position of the word STREAMS in XREAD and XREADGROUP. A group or consumer may have the same name.
fn streams(args: Args<'_>) -> Option<usize> {
    let mut at = 1;
    while at < args.len() && !is(args, at, "STREAMS") {
        at += if is(args, at, "GROUP") {
            3
        } else if is(args, at, "COUNT") || is(args, at, "BLOCK") {
            2
        } else {
            1
        };
    }
    Some(at).filter(|at| *at < args.len())
}

/// The position of the word KEYS in MIGRATE. A password or a key may be the same word.
fn migrated(args: Args<'_>) -> Option<usize> {
    let mut at = 6;
    while at < args.len() && !is(args, at, "KEYS") {
        at += if is(args, at, "AUTH") {
            2
        } else if is(args, at, "AUTH2") {
            3
        } else {
            1
        };
    }
    Some(at).filter(|at| *at < args.len())
}

/// The position of the destination of GEORADIUS. If STORE and STOREDIST are given several times, the last one
/// counts.
fn geo_store(args: Args<'_>, from: usize) -> Option<usize> {
    let (mut last, mut at) = (None, from);
    while at + 1 < args.len() {
        if is(args, at, "STORE") || is(args, at, "STOREDIST") {
            last = Some(at);
            at += 1;
        }
        at += 1;
    }
    last
}

/// The options of SORT that take a key or a pattern.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SortWord {
    By,
    Get,
    Store,
}

/// Visits the options of SORT with the index of the argument after each.
fn sort_options(args: Args<'_>, mut visit: impl FnMut(SortWord, usize)) {
    let mut at = 2;
    while at + 1 < args.len() {
        let is = |word: &str| args[at].eq_ignore_ascii_case(word.as_bytes());
        let word = if is("by") {
            Some(SortWord::By)
        } else if is("get") {
            Some(SortWord::Get)
        } else if is("store") {
            Some(SortWord::Store)
        } else {
            None
        };
        if let Some(word) = word {
            visit(word, at + 1);
        }
        at += if is("limit") { 3 } else { 1 + usize::from(word.is_some()) };
    }
}

/// Whether a request names any key.
pub(crate) fn names_key(command: &super::command::Command, args: Args) -> bool {
    let mut has_any = false;
    visit(command, args, &mut |_, _| has_any = true);
    has_any
}

#[cfg(test)]
mod tests {
    use super::*;
    use shoal_protocol::resp::OwnedArgs;

    fn request(line: &str) -> OwnedArgs {
        line.split(' ').collect()
    }

    fn sort(line: &str) -> (bool, Vec<String>) {
        let owned = request(line);
        let args = owned.as_args();
        let mut keys = Vec::new();
        for spec in SORT {
            assert!(spec.visit(args, &mut |at| keys.push(String::from_utf8_lossy(&args[at]).into_owned())));
        }
        (SORT.iter().any(|spec| spec.is_open(args)), keys)
    }

    #[test]
    fn georadius_stores_to_the_last_destination() {
        for (line, destination) in [
            ("georadius src 0 0 1 km", ""),
            ("georadius src 0 0 1 km store", ""),
            ("georadius src 0 0 1 km STORE a storedist b", "b"),
            ("georadius src 0 0 1 km storedist a count 1 store b asc", "b"),
            ("georadius src 0 0 1 km store store store b", "b"),
            ("georadius src 0 0 1 km store a store storedist", "storedist"),
        ] {
            let owned = request(line);
            let mut found = Vec::new();
            for spec in &GEO_STORE_BY_POINT[1..] {
                assert!(spec.visit(owned.as_args(), &mut |at| {
                    found.push(&owned.as_args()[at] == destination.as_bytes())
                }));
            }
            assert_eq!(found, vec![true; usize::from(!destination.is_empty())], "{line}");
        }
    }

    #[test]
    fn streams_are_found_whatever_groups_are_called() {
        for (line, keys) in [
            ("xreadgroup COUNT 1 GROUP streams STREAMS STREAMS a b > >", "a b"),
            ("xreadgroup GROUP g streams NOACK block 5 streams a 0", "a"),
            ("xread count streams streams a b 0 0", "a b"),
            ("xread count 1", ""),
        ] {
            let owned = request(line);
            let mut found = Vec::new();
            let spec = crate::command::stream::read::behind_streams(1);
            spec.visit(owned.as_args(), &mut |at| {
                found.push(String::from_utf8_lossy(&owned.as_args()[at]).into_owned())
            });
            assert_eq!(found.join(" "), keys, "{line}");
        }
    }

    #[test]
    fn the_keys_of_migrate_are_behind_the_first_word_that_says_so() {
        for (line, keys) in [
            ("migrate h 1 k 0 9 copy", "k"),
            ("migrate h 1 k 0 9 auth keys", "k"),
            ("migrate h 1 - 0 9 KEYS a keys b", "- a keys b"),
            ("migrate h 1 - 0 9 auth2 keys keys replace keys a", "- a"),
        ] {
            let owned = request(line);
            let mut found = Vec::new();
            for spec in MIGRATE {
                spec.visit(owned.as_args(), &mut |at| {
                    found.push(String::from_utf8_lossy(&owned.as_args()[at]).into_owned())
                });
            }
            assert_eq!(found.join(" "), keys, "{line}");
        }
    }

    #[test]
    fn the_keys_of_sort_are_those_it_names_and_any_where_it_has_patterns() {
        for (line, open, keys) in [
            ("sort abc", false, "abc"),
            ("sort abc store def", false, "abc def"),
            ("sort abc store invalid store stillbad store def", false, "abc def"),
            ("sort abc by nosort get # limit 0 store", false, "abc"),
            ("sort abc by store get store", false, "abc"),
            ("sort abc BY w_* STORE def", true, "abc def"),
            ("sort abc get *->f", true, "abc"),
            ("sort abc store *", false, "abc *"),
            ("sort abc store", false, "abc"),
        ] {
            assert_eq!(sort(line), (open, keys.split(' ').map(str::to_owned).collect()), "{line}");
        }
    }
}
