//! The commands of search: FT.CREATE, FT.SEARCH and the rest.
//!
//! Each partition has its own share of an index (`store/index.rs`), so these commands have two halves. Every node *walks*
//! its partitions (`search/share.rs`), and the client's node *concludes*: it makes the reply, or changes the definitions.

mod aggregate;
mod define;
mod find;
mod hit;
mod info;
mod property;
mod request;
mod results;
mod scan;
mod selection;
mod share;

pub use aggregate::check::check_aggregation;

use crate::engine::error::CmdError;
use crate::engine::place::rounds::Conclude;
use crate::engine::run::walk;
use crate::engine::table::command::{
    Command, Cx, Flags, Group, Merge, Spread, category, command, flag, flags,
};
use crate::engine::table::facts::Fact;
use crate::engine::table::inspect::Inspect;
use crate::store::index::words::unsupported;
use aggregate::cursor;
use shoal_protocol::resp::Args;

const READ: Flags = flags([flag::READONLY, flag::WHOLE]);
const CHANGE: Flags = flags([flag::WRITE, flag::WHOLE, flag::BY_RESULT]);
const ADD: Flags = flags([CHANGE, flag::DENYOOM]);

/// The commands of this family.
pub(crate) const COMMANDS: &[Command] = &[
    command("ft._list", 1, Group::Search, ft_list)
        .flags(flag::READONLY)
        .categories(category::ADMIN.or(category::SLOW).or(category::NO_ACCESS))
        .complexity("O(N)")
        .doc("2.0.0", "", "Returns the names of all indexes."),
    row("ft.aggregate", -3, READ, &halves(aggregate::reduce, aggregate::ft_aggregate))
        .complexity("O(N) where N is the number of matches")
        .doc("1.1.0", "index query [step [step ...]]", "Groups, sorts and filters the documents that match a query."),
    row("ft.aliasadd", 3, ADD, &halves(define::check_target, define::ft_aliasadd))
        .categories(category::NO_ACCESS)
        .doc("1.0.0", "alias index", "Gives an index another name."),
    row("ft.aliasdel", 2, CHANGE, &halves(define::check, define::ft_aliasdel))
        .categories(category::NO_ACCESS)
        .doc("1.0.0", "alias", "Removes an alias."),
    row("ft.aliasupdate", 3, ADD, &halves(define::check_target, define::ft_aliasupdate))
        .categories(category::NO_ACCESS)
        .doc("1.0.0", "alias index", "Gives an index another name, which another index loses."),
    row("ft.alter", -6, ADD, &halves(define::check, define::ft_alter))
        .categories(category::NO_ACCESS)
        .doc("1.0.0", "index SCHEMA ADD field [field ...]", "Adds fields to an index."),
    row("ft.create", -4, ADD, &halves(define::check_new, define::ft_create))
        .categories(category::NO_ACCESS)
        .doc("1.0.0", "index [ON type] [PREFIX count prefix [prefix ...]] SCHEMA field [field ...]", "Creates an index."),
    sliced(command("ft.cursor", -4, Group::Search, cursor::at_once), READ, &halves(cursor::answer, cursor::ft_cursor))
        .complexity("O(N) where N is the number of rows")
        .doc("1.1.0", "<READ | DEL> index cursor-id [COUNT count]", "Returns the next rows of an aggregation, or drops them."),
    row("ft.drop", -2, CHANGE, &halves(define::remove_documents, define::ft_drop))
        .categories(category::DANGEROUS.or(category::SLOW))
        .deprecated("2.0.0", "`FT.DROPINDEX`")
        .complexity("O(N) where N is the number of deleted keys")
        .doc("1.0.0", "index [KEEPDOCS]", "Removes an index and its keys."),
    row("ft.dropindex", -2, CHANGE, &halves(define::remove_documents, define::ft_dropindex))
        .categories(category::DANGEROUS.or(category::SLOW))
        .complexity("O(N) where N is the number of deleted keys")
        .doc("2.0.0", "index [DD]", "Removes an index, and with DD its keys."),
    command("ft.hybrid", -2, Group::Search, |_, _| Err(CmdError::with(unsupported("FT.HYBRID", "fusion of scores and distances"))))
        .flags(flag::READONLY)
        .doc("8.4.0", "index", "Refuses: scores and distances are not fused."),
    row("ft.info", 2, READ, &halves(info::count, info::ft_info))
        .categories(category::NO_ACCESS)
        .doc("1.0.0", "index", "Returns the definition and the size of an index."),
    row("ft.search", -3, READ, &halves(find::find, results::ft_search))
        .complexity("O(N) where N is the number of matches")
        .doc(
            "1.0.0",
            "index query [NOCONTENT] [RETURN count field [field ...]] [SORTBY sortby [ASC | DESC]] [LIMIT offset num] \
             [PARAMS nargs name value [name value ...]] [DIALECT dialect]",
            "Returns the keys of an index that match a query.",
        ),
];

const fn halves(walk: walk::Begin, conclude: Conclude) -> Inspect {
    Inspect { walk: Some(walk), conclude: Some(conclude), ..Inspect::NONE }
}

const fn row(name: &'static str, arity: i32, flags: Flags, halves: &'static Inspect) -> Command {
    sliced(command(name, arity, Group::Search, walk::at_once), flags, halves)
}

const fn sliced(command: Command, flags: Flags, halves: &'static Inspect) -> Command {
    command.flags(flags).inspect(halves).fact(Fact::Sliced).spread(Spread::Partitions(Merge::Concat))
}

/// FT._LIST
fn ft_list(cx: &mut Cx, _: Args) -> Result<(), CmdError> {
    super::server::shared_settings::must_be_readable(cx.state)?;
    let definitions = cx.state.search.now();
    let all = definitions.of(cx.keys.db).map_or(Vec::new(), |schemas| schemas.all());
    cx.out.set(all.len());
    all.iter().for_each(|schema| info::name(cx.out, &schema.name));
    Ok(())
}
