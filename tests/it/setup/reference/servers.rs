//! Checks against Redis 8 and Valkey what the pages call Shoal's own, and what they call missing.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;

use shoal::config::table::Id;
use shoal_testkit::Value;
use shoal_testkit::server::Server;

use super::pages::{all_commands, all_directives, matches, typed};
use super::{COMMANDS, DIFFERENCES, DIRECTIVES, marker, read};
use crate::harness::{self, text};

/// What the other servers have only as a Sentinel or with modules, which are not installed with them.
const NOT_INSTALLED: &[&str] = &["sentinel|*", "json.*", "bf.*", "ft.*", "bf-*"];
/// The commands and options that Redis has since 8.10, which is newer than the one installed.
const NEWER: &[&str] = &["lmovem", "blmovem", "sunioncard", "sdiffcard", "himport", "himport|*"];
const NEWER_OPTIONS: &[&str] = &["MAXCOUNT", "MAXSIZE"];

/// The keywords of each command and subcommand.
type Keywords = BTreeMap<String, BTreeSet<String>>;

#[test]
fn the_pages_name_the_commands_and_options_that_differ() {
    let Some([redis, valkey]) = others() else { return };
    let [ours, redis, valkey] = [&harness::node(&[]), &redis, &valkey].map(keywords);
    let names = all_commands().into_iter().map(|command| command.name);
    check_own(COMMANDS, names, |name| redis.contains_key(name) || valkey.contains_key(name));

    let mut added = BTreeSet::new();
    for (name, words) in &ours {
        let theirs: Vec<_> = [&redis, &valkey].iter().filter_map(|server| server.get(name)).collect();
        let is_own = |word: &&String| !theirs.is_empty() && theirs.iter().all(|known| !known.contains(*word));
        let words = words.iter().filter(|word| !NEWER_OPTIONS.contains(&word.as_str()));
        added.extend(words.filter(is_own).map(|word| format!("{} ... {word}", typed(name))));
    }
    assert_eq!(first_column(COMMANDS, "Added options"), added);

    let missing = |theirs: &Keywords| -> BTreeSet<String> {
        theirs.keys().filter(|name| !ours.contains_key(*name)).map(|name| typed(name)).collect()
    };
    assert_eq!(first_column(DIFFERENCES, "Missing commands"), missing(&redis));
    assert_eq!(missing(&valkey), BTreeSet::new(), "{DIFFERENCES} says that Shoal knows all of Valkey's");
}

#[test]
fn the_pages_name_the_directives_that_differ() {
    let Some(servers) = others() else { return };
    let mut clients = servers.each_ref().map(Server::connect);
    let mut get = |pattern: &str| -> Vec<String> {
        let replies =
            clients.each_mut().map(|client| client.call(&["CONFIG", "GET", pattern]).expect("a reply"));
        replies.iter().flat_map(pairs).map(|(name, _)| name).collect()
    };
    // Hidden directives answer only to their exact names.
    check_own(DIRECTIVES, all_directives().into_iter().map(|row| row.name), |name| !get(name).is_empty());
    let missing: Vec<_> = get("*").into_iter().filter(|name| Id::find(name).is_none()).collect();
    assert!(missing.is_empty(), "{DIFFERENCES} says that Shoal accepts all directives: {missing:?}");
}

/// Checks that `page` lists each of `names` once if the other servers lack it, and otherwise not at all.
fn check_own<'n>(
    page: &str,
    names: impl Iterator<Item = &'n str>,
    mut others_have: impl FnMut(&str) -> bool,
) {
    let text = read(page);
    let tables: Vec<_> = text.lines().filter_map(marker).map(|(_, patterns)| patterns).collect();
    for name in names {
        let is_in = |patterns: &[&str]| patterns.iter().any(|pattern| matches(pattern, name));
        let is_own = !is_in(NOT_INSTALLED) && !is_in(NEWER) && !others_have(name);
        let listed = tables.iter().filter(|patterns| is_in(patterns)).count();
        assert_eq!(listed, usize::from(is_own), "how many `generated` comments of {page} must name {name}");
    }
}

/// Redis 8 and Valkey, if both are installed.
fn others() -> Option<[Server; 2]> {
    let start = |program| match Server::like_redis(program, &[]) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            shoal_testkit::missing(program);
            None
        }
        started => Some(started.expect(program)),
    };
    Some([start("redis-server-8")?, start("valkey-server")?])
}

fn keywords(server: &Server) -> Keywords {
    let docs = server.connect().call(&["COMMAND", "DOCS"]).expect("a reply");
    let subcommands = pairs(&docs).filter_map(|(_, doc)| field(doc, "subcommands")).flat_map(pairs);
    pairs(&docs).chain(subcommands).map(|(name, doc)| (name.to_lowercase(), tokens(doc))).collect()
}

/// The keywords in the description of a command or an argument.
fn tokens(doc: &Value) -> BTreeSet<String> {
    let own = field(doc, "token").map(|token| text(token).to_uppercase());
    let nested = field(doc, "arguments").into_iter().flat_map(Value::items).flat_map(tokens);
    // The servers spell the empty key of MIGRATE differently.
    nested.chain(own).filter(|token| !token.trim_matches('"').is_empty()).collect()
}

/// The entries of a map in RESP2.
fn pairs(map: &Value) -> impl Iterator<Item = (String, &Value)> {
    map.items().chunks(2).map(|pair| (text(&pair[0]), &pair[1]))
}

fn field<'v>(map: &'v Value, wanted: &str) -> Option<&'v Value> {
    pairs(map).find(|(name, _)| name == wanted).map(|(_, value)| value)
}

/// What stands between backticks in the first column of the table below `heading`.
fn first_column(page: &str, heading: &str) -> BTreeSet<String> {
    let text = read(page);
    let (_, below) = text.split_once(&format!("# {heading}\n")).expect(heading);
    let section = below.lines().take_while(|line| !line.starts_with('#'));
    let cells = section.filter_map(|line| line.strip_prefix('|')?.split('|').next());
    cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)).map(String::from).collect()
}
