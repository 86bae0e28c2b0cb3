//! What the options of SET and its relatives tell the engine before the command parses them.

use crate::engine::parse::{self, Expiry, is};
use crate::engine::table::inspect::Inspect;
use crate::engine::table::spec::Usage::{self, Access, Delete, OW, RM, RW, Update};
use shoal_protocol::resp::Args;
use std::ops::Range;

/// The options that compare a value, each with an operand.
const COMPARISONS: &[&str] = &["ifeq", "ifne", "ifdeq", "ifdne"];

pub(super) const OF_SET: Inspect = Inspect {
    usage: Some(usage_of_set),
    is_conditional: |args| parse::has_option(args.from(3), &["nx", "ifne", "ifdne", "get"]),
    replaces: |args| {
        args.len() == 3
            || args.len() == 5 && ["ex", "px", "exat", "pxat"].iter().any(|unit| is(&args[3], unit))
    },
    expiry: Some(|args| Expiry::among_options(args, 3)),
    has_tags: |args| args.from(3).iter().any(|word| is(word, "tags")),
    ..Inspect::NONE
};

pub(super) const OF_MSETEX: Inspect = Inspect {
    is_conditional: |args| parse::has_option(args.from(options_of_msetex(args)), &["nx"]),
    ..Inspect::expiring(|args| Expiry::among_options(args, options_of_msetex(args)))
};

pub(super) const OF_GETEX: Inspect = Inspect::expiring(|args| Expiry::among_options(args, 2));

pub(super) const OF_DELEX: Inspect = Inspect {
    usage: Some(|args| if args.from(2).iter().any(compares) { &[RW, Delete] } else { &[RM, Delete] }),
    ..Inspect::NONE
};

/// The position at which the options of an MSETEX request begin.
fn options_of_msetex(args: Args) -> usize {
    let count = args.get(1).and_then(|count| parse::non_negative(count).ok()).unwrap_or(0);
    count.saturating_mul(2).saturating_add(2).min(args.len())
}

fn compares(word: &[u8]) -> bool {
    COMPARISONS.iter().any(|option| is(word, option))
}

fn usage_of_set(args: Args) -> &'static [Usage] {
    let tags = tags_of_set(args);
    let options = || (3..args.len()).filter(|at| !tags.contains(at)).map(|at| &args[at]);
    if options().any(|word| is(word, "get")) {
        &[RW, Access, Update]
    } else if options().any(compares) {
        &[RW, Update]
    } else {
        &[OW, Update]
    }
}

/// The positions of the tags in a SET request, which may look like its options.
fn tags_of_set(args: Args) -> Range<usize> {
    let mut at = 3;
    while at + 1 < args.len() && !is(&args[at], "tags") {
        // The operand of a comparison may look like an option, too.
        at += 1 + usize::from(compares(&args[at]));
    }
    let count = args.get(at + 1).and_then(|count| parse::non_negative(count).ok());
    at + 2..count.unwrap_or(0).saturating_add(at + 2)
}
