//! Finds those who listen to a prefix of a key, without looking at the other listeners.

use super::Reader;
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::ops::Bound::{Included, Unbounded};

/// The owners of broadcast trackers, by prefix.
#[derive(Default)]
pub(super) struct Prefixes(BTreeMap<Box<[u8]>, SmallVec<Reader, 1>>);

impl Prefixes {
    /// Replaces the prefixes of `owner`. Both lists are sorted. Only their difference is applied, as another node sends the prefixes
    /// of all its clients whenever one changes.
    pub(super) fn replace(&mut self, owner: Reader, before: &[Box<[u8]>], after: &[Box<[u8]>]) {
        debug_assert!(after.is_sorted_by(|one, next| one < next));
        for prefix in difference(before, after) {
            let owners = self.0.get_mut(prefix).expect("it has been added");
            owners.retain(|other| *other != owner);
            if owners.is_empty() {
                self.0.remove(prefix);
            }
        }
        for prefix in difference(after, before) {
            self.0.entry(prefix.into()).or_default().push(owner);
        }
    }

    /// The prefixes that connections of this node listen to, in order.
    pub(super) fn of_clients(&self) -> impl Iterator<Item = &[u8]> {
        let is_client = |owner: &Reader| matches!(owner, Reader::Client(..));
        self.0.iter().filter(move |(_, owners)| owners.iter().any(is_client)).map(|(prefix, _)| &**prefix)
    }

    /// The listeners of each prefix of `key`.
    pub(super) fn listeners(&self, key: &[u8]) -> impl Iterator<Item = Reader> {
        self.candidates(key)
            .filter(move |(prefix, _)| key.starts_with(prefix))
            .flat_map(|(_, owners)| owners)
            .copied()
    }

    /// All prefixes of `key`, and the few others that the search for them meets.
    fn candidates(&self, key: &[u8]) -> impl Iterator<Item = (&[u8], &[Reader])> {
        let mut longest = Some(key.len());
        std::iter::from_fn(move || {
            let head = &key[..longest?];
            let (prefix, owners) = self.0.range::<[u8], _>((Unbounded, Included(head))).next_back()?;
            // Any further prefix of the key sorts before this one, so both begin with it.
            let common = prefix.iter().zip(head).take_while(|(one, other)| one == other).count();
            longest = if common == prefix.len() { common.checked_sub(1) } else { Some(common) };
            Some((&prefix[..], &owners[..]))
        })
    }
}

/// Those of `all` that are not among the `others`. Both are sorted.
fn difference<'a>(all: &'a [Box<[u8]>], others: &'a [Box<[u8]>]) -> impl Iterator<Item = &'a [u8]> {
    let mut others = others.iter().map(|other| &**other).peekable();
    all.iter().map(|prefix| &**prefix).filter(move |prefix| {
        while others.next_if(|other| other < prefix).is_some() {}
        others.next_if_eq(prefix).is_none()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_listeners_are_those_that_a_look_at_all_would_find() {
        let mut rng = fastrand::Rng::with_seed(1);
        let word =
            |rng: &mut fastrand::Rng| -> Box<[u8]> { (0..rng.usize(..6)).map(|_| rng.u8(..3)).collect() };
        let mut index = Prefixes::default();
        let mut model = vec![Vec::new(); 8];
        for _ in 0..2000 {
            let id = rng.usize(..model.len());
            let mut after = Vec::from_iter((0..rng.usize(..5)).map(|_| word(&mut rng)));
            after.sort();
            after.dedup();
            index.replace(Reader::Client(id as u64), &model[id], &after);
            model[id] = after;
            let key = word(&mut rng);
            for (prefixes, id) in model.iter().zip(0..) {
                let found = index.listeners(&key).filter(|owner| *owner == Reader::Client(id)).count();
                assert_eq!(found, prefixes.iter().filter(|prefix| key.starts_with(prefix)).count());
            }
            assert!(index.0.values().all(|owners| !owners.is_empty()));
        }
    }

    /// One BCAST client must not make each write visit all caching clients.
    #[test]
    fn a_key_meets_few_of_many_prefixes() {
        let mut index = Prefixes::default();
        for id in 0..5000 {
            index.replace(Reader::Client(id), &[], &[format!("tenant:{id}:").into_bytes().into()]);
        }
        for (key, listeners) in [("session:1", 0), ("user:1", 0), ("tenant:77777:a", 0), ("tenant:777:a", 1)]
        {
            assert_eq!(index.listeners(key.as_bytes()).count(), listeners, "{key}");
            assert!(index.candidates(key.as_bytes()).count() <= 6, "{key}");
        }
    }
}
