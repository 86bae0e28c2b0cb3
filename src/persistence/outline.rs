//! The search indexes and aliases that another server or a file has, as far as Shoal can serve them.
//!
//! Definitions travel as a state: whoever passes them on keeps an outline, and asks for the [steps](Outline::steps_to) from
//! what the receiver has. So it does not matter that every shard of a cluster reports the same change, or that a flush drops
//! indexes at one server and not at the other.
//!
//! Invariant: each alias stands for an index of the outline.

pub(crate) mod inert;

use crate::client::shown;
use crate::engine::parse::is;
use crate::state::State;
use crate::state::search::Definition;
use crate::store::index::schema::Schema;
use crate::store::rdb::file::indexes::SavedIndex;
use shoal_protocol::resp::{Args, OwnedArgs};
use std::collections::BTreeMap;

/// A database, and the name of an index or an alias.
type Name = (usize, Vec<u8>);

#[derive(Clone, Default, PartialEq)]
pub(crate) struct Outline {
    /// Each with the words that follow its name in FT.CREATE.
    indexes: BTreeMap<Name, Vec<Vec<u8>>>,
    aliases: BTreeMap<Name, Vec<u8>>,
}

impl FromIterator<Definition> for Outline {
    /// A later definition replaces an earlier one of its name.
    fn from_iter<I: IntoIterator<Item = Definition>>(definitions: I) -> Outline {
        let (mut indexes, mut aliases) = (BTreeMap::new(), BTreeMap::new());
        for definition in definitions {
            match definition {
                Definition::Index { db, name, words } => _ = indexes.insert((db, name), words),
                Definition::Alias { db, name, index } => _ = aliases.insert((db, name), index),
            }
        }
        aliases.retain(|(db, _), index| indexes.contains_key(&(*db, index.clone())));
        Outline { indexes, aliases }
    }
}

impl Outline {
    /// What this node has.
    pub(crate) fn of(state: &State) -> Outline {
        state.search.now().iter().cloned().collect()
    }

    /// What a file of Redis has, and a warning for each thing that is left out.
    pub(crate) fn of_saved(saved: Vec<SavedIndex>) -> (Outline, Vec<String>) {
        let (mut outline, mut warnings) = (Outline::default(), Vec::new());
        for SavedIndex { name, words, aliases, has_synonyms } in saved {
            warnings.extend(outline.define(0, &name, words));
            warnings.extend(has_synonyms.then(|| no_synonyms(&name)));
            aliases.iter().for_each(|alias| outline.point(0, alias, &name));
        }
        (outline, warnings)
    }

    pub(crate) fn definitions(&self) -> impl Iterator<Item = Definition> + use<> {
        let Outline { indexes, aliases } = self.clone();
        let indexes = indexes.into_iter().map(|((db, name), words)| Definition::Index { db, name, words });
        indexes.chain(aliases.into_iter().map(|((db, name), index)| Definition::Alias { db, name, index }))
    }

    /// Adds or replaces an index. Returns a warning if it is left out instead, or some of its options are.
    #[must_use]
    pub(crate) fn define(&mut self, db: usize, name: &[u8], words: Vec<Vec<u8>>) -> Option<String> {
        let (words, inert) = inert::strip(&words);
        match Schema::parse(name, words) {
            Ok(schema) => {
                self.indexes.insert((db, schema.name), schema.words);
                inert.map(|options| {
                    format!("the index \"{}\" is kept without {options}, which Shoal lacks", shown(name))
                })
            }
            Err(why) => {
                self.remove(db, name);
                let why = why.trim_start_matches("ERR ").replace(char::is_control, " ");
                Some(format!("the index \"{}\" is left out: {why}", shown(name)))
            }
        }
    }

    /// Follows a [command of search](is_of_search) in a stream or a log. Returns a warning if something is left out.
    #[must_use]
    pub(crate) fn follow(&mut self, db: usize, args: Args) -> Option<String> {
        match (&verb(args).unwrap_or_default()[..], &Vec::from_iter(args.from(1))[..]) {
            (b"create" | b"_createifnx", [name, words @ ..]) => {
                return self.define(db, name, words.iter().map(|word| word.to_vec()).collect());
            }
            (b"alter" | b"_alterifnx", [name, words @ ..]) => {
                return self.alter(db, &self.resolve(db, name), words);
            }
            // The keys that go with it are deleted by commands of their own.
            (b"drop" | b"_dropifx" | b"dropindex" | b"_dropindexifx", [name, ..]) => {
                self.remove(db, &self.resolve(db, name))
            }
            (b"aliasadd" | b"_aliasaddifnx" | b"aliasupdate", [alias, index]) => self.point(db, alias, index),
            (b"aliasdel" | b"_aliasdelifx", [alias]) => _ = self.aliases.remove(&(db, alias.to_vec())),
            (b"synupdate", [name, ..]) => return Some(no_synonyms(name)),
            _ => {
                return Some(format!(
                    "{} is left out, as Shoal lacks it",
                    shown(&args[0]).trim_start_matches('_')
                ));
            }
        }
        None
    }

    /// The requests that turn a server with this outline into one with the `wanted` one, each with its database.
    pub(crate) fn steps_to(&self, wanted: &Outline) -> Vec<(usize, OwnedArgs)> {
        let (mut steps, mut left) = (Vec::new(), self.clone());
        let mut step = |command: &str, (db, name): &Name, rest: &[Vec<u8>]| {
            steps.push((
                *db,
                [command.as_bytes(), name].into_iter().chain(rest.iter().map(Vec::as_slice)).collect(),
            ))
        };
        for alias in self.aliases.keys().filter(|alias| !wanted.aliases.contains_key(alias)) {
            step("FT.ALIASDEL", alias, &[]);
        }
        for (name, words) in &self.indexes {
            match wanted.indexes.get(name).and_then(|new| new.strip_prefix(&words[..])) {
                Some([]) => {}
                Some(added) if are_fields(added) => {
                    step("FT.ALTER", name, &[&["SCHEMA".into(), "ADD".into()], added].concat())
                }
                _ => {
                    step("FT.DROPINDEX", name, &[]);
                    left.remove(name.0, &name.1);
                }
            }
        }
        for (name, words) in wanted.indexes.iter().filter(|(name, _)| !left.indexes.contains_key(name)) {
            step("FT.CREATE", name, words);
        }
        for (alias, index) in &wanted.aliases {
            debug_assert!(
                wanted.indexes.contains_key(&(alias.0, index.clone())),
                "an alias without an index"
            );
            match left.aliases.get(alias) {
                None => step("FT.ALIASADD", alias, std::slice::from_ref(index)),
                Some(other) if other != index => step("FT.ALIASUPDATE", alias, std::slice::from_ref(index)),
                Some(_) => {}
            }
        }
        steps
    }

    /// `words` follow the name in FT.ALTER.
    fn alter(&mut self, db: usize, name: &[u8], words: &[&[u8]]) -> Option<String> {
        let Some(before) = self.indexes.get(&(db, name.to_vec())) else {
            return Some(format!(
                "new fields of \"{}\" are left out, as is that index or alias",
                shown(name)
            ));
        };
        let before = Schema::parse(name, before.clone()).ok()?;
        let fields = &words[words.iter().position(|word| is(word, "add"))? + 1..];
        let first = if is(fields.get(1)?, "as") { fields.get(2)? } else { &fields[0] };
        // An outline that FT.INFO has given may be ahead of the stream.
        if before.field(first).is_some() {
            return None;
        }
        self.define(
            db,
            name,
            before.words.into_iter().chain(fields.iter().map(|word| word.to_vec())).collect(),
        )
    }

    /// Makes `alias` stand for `index`, or for nothing if that is left out.
    fn point(&mut self, db: usize, alias: &[u8], index: &[u8]) {
        if self.indexes.contains_key(&(db, index.to_vec())) {
            self.aliases.insert((db, alias.to_vec()), index.to_vec());
        } else {
            self.aliases.remove(&(db, alias.to_vec()));
        }
    }

    fn remove(&mut self, db: usize, name: &[u8]) {
        self.indexes.remove(&(db, name.to_vec()));
        self.aliases.retain(|(own, _), index| (*own, &index[..]) != (db, name));
    }

    /// The index that a command means by `name`.
    fn resolve(&self, db: usize, name: &[u8]) -> Vec<u8> {
        let name = (db, name.to_vec());
        self.aliases.get(&name).filter(|_| !self.indexes.contains_key(&name)).cloned().unwrap_or(name.1)
    }
}

/// Whether this is a command of search that changes no key. Those for suggestions do.
pub(crate) fn is_of_search(args: Args) -> bool {
    verb(args).is_some_and(|verb| !verb.starts_with(b"sug"))
}

/// What follows `FT.` or, as Redis 8 passes its commands on, `_FT.`; in lower case.
fn verb(args: Args) -> Option<Vec<u8>> {
    let (family, verb) = args[0].strip_prefix(b"_").unwrap_or(&args[0]).split_at_checked(3)?;
    family.eq_ignore_ascii_case(b"ft.").then(|| verb.to_ascii_lowercase())
}

/// Whether these `words` are whole fields, and not options of an earlier one.
fn are_fields(words: &[Vec<u8>]) -> bool {
    Schema::parse(b"", [&["SCHEMA".into()], words].concat()).is_ok()
}

fn no_synonyms(index: &[u8]) -> String {
    format!("the synonyms of the index \"{}\" are left out, as Shoal has none", shown(index))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_steps_lead_from_any_outline_to_any_other() {
        let lines = [
            "FT.CREATE ? SCHEMA t TAG",
            "FT.CREATE ? SCHEMA t TAG SORTABLE",
            "FT.ALTER ? SCHEMA ADD n NUMERIC",
            "FT.ALTER a SCHEMA ADD g GEOSHAPE",
            "FT.ALIASUPDATE a ?",
            "FT.ALIASUPDATE b ?",
            "FT.DROPINDEX b",
        ];
        let (rng, mut follower) = (&mut fastrand::Rng::with_seed(1), Outline::default());
        for _ in 0..500 {
            let mut wanted = Outline::default();
            for _ in 0..20 {
                let line = rng.choice(lines).unwrap().replace('?', rng.choice(["i", "j"]).unwrap());
                let warning = wanted.follow(rng.usize(..2), OwnedArgs::from_iter(line.split(' ')).as_args());
                assert!(warning.is_none() || line.starts_with("FT.ALTER"), "{warning:?}");
            }
            for (db, step) in follower.steps_to(&wanted) {
                assert_eq!(follower.follow(db, step.as_args()), None);
            }
            assert!(follower == wanted && follower.steps_to(&wanted).is_empty());
        }
    }
}
