//! On the port of a named cache, database 0 is that cache. Clients that are set up with no database select 0 by themselves.
//!
//! A request gets the cache's own number before any other stage sees it, so rights, routing and replicas know only that.
//!
//! Other nodes do not know the port, so a forwarded script that names database 0 strays, and runs again at its client's node.

use super::Row;
use super::command::{Command, Databases};
use shoal_protocol::resp::{Args, OwnedArgs};
use smallvec::SmallVec;

/// The request with `first_db` wherever it names database 0; `None` if that changes nothing. Its `row` may be known.
#[inline]
pub(crate) fn resolve(first_db: usize, row: Option<&Row>, args: Args) -> Option<OwnedArgs> {
    if first_db == 0 || args.is_empty() {
        return None;
    }
    let places = places_of_zero(row.or_else(|| super::find_any_count(args))?.command, args);
    (!places.is_empty()).then(|| {
        let number = first_db.to_string();
        args.iter()
            .enumerate()
            .map(|(at, arg)| if places.contains(&at) { number.as_bytes() } else { arg })
            .collect()
    })
}

/// The positions of the arguments that name database 0.
#[inline]
pub(crate) fn places_of_zero(command: &Command, args: Args) -> SmallVec<usize, 2> {
    if matches!(command.databases, Databases::None | Databases::All) {
        return SmallVec::new();
    }
    command
        .named_databases(args, usize::MAX)
        .into_iter()
        .filter(|(_, db)| *db == 0)
        .map(|(at, _)| at)
        .collect()
}
