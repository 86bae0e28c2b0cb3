//! The primary's side: asks the replica about one value, until it knows what to send.

use super::matching::{Matches, Matching};
use super::members::Listing;
use super::scan::{Kind, Scan, Terms, Watch};
use super::tree::Summary;
use super::{Piece, Question, Reply, Slice, Topic};
use crate::entry::Entry;
use crate::journal::{Changes, Name};
use crate::long::Long;
use crate::types::json::Json;
use crate::value::Object;
use hashbrown::HashMap;
use shoal_base::memory::{Aside, aside};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

/// The most buckets in one question.
const MAX_BUCKETS: usize = 16 << 10;
/// If more than one bucket in so many differs, all members are sent. Their names would take too much traffic and memory.
const DIFFERING_DIVISOR: usize = 4;
/// With more matches, a list's nodes are kept or sent whole. The replica splits and merges nodes for each piece, all in one step.
const MAX_SPLITTING_MATCHES: usize = 50_000;

/// What the replica lacks of a value.
pub enum Difference {
    /// The string as it was `scanned`, and the ranges of it that differ.
    Text {
        scanned: Arc<Long>,
        missing: Vec<Range<usize>>,
    },
    /// The document as it was `scanned`, and the parts of its text that the replica has.
    Document {
        scanned: Json,
        matches: Matches,
    },
    /// A table or a filter: what has changed since the scan began, and the names of all else that may differ.
    Members(Changes, Vec<Name>),
    List(KnownNodes),
    /// With the same for the pending entries of each group that need not be sent whole.
    Stream(KnownNodes, BTreeMap<Name, (Changes, Vec<Name>)>),
}

/// What the replica has of the nodes of a list or stream.
pub struct KnownNodes {
    /// By their stamps, the first positions of the nodes that were scanned.
    starts: HashMap<u64, usize>,
    matches: Matches,
    /// The position of the first node.
    first: usize,
}

impl KnownNodes {
    /// What the node of a list with this `stamp` and so many elements consists of.
    pub fn of_list(&self, stamp: u64, len: usize) -> Vec<Piece<Range<usize>>> {
        let pieces = self.starts.get(&stamp).map(|start| self.matches.pieces(*start..start + len));
        let is_affordable =
            |pieces: &Vec<_>| pieces.len() == 1 || self.matches.len() <= MAX_SPLITTING_MATCHES;
        pieces.filter(is_affordable).unwrap_or_else(|| vec![Piece::New(0..len)])
    }

    /// The index of the replica's node with the entries of a stream's node, and whether it has the same ones deleted.
    pub fn of_stream(&self, stamp: u64) -> Option<(usize, bool)> {
        let start = *self.starts.get(&stamp)?;
        let Some(Piece::Kept(theirs)) = self.matches.pieces(start..start + 2).into_iter().next() else {
            return None;
        };
        Some((theirs.start.checked_sub(self.first)? / 2, theirs.len() == 2))
    }
}

/// How a comparison has ended.
#[derive(Default)]
pub struct Outcome {
    /// `None` if the value has to be sent whole.
    pub difference: Option<Difference>,
    /// The `bytes` of the replica's [`Reply`].
    pub their_bytes: usize,
    /// Keeps the memory of the difference from counting against `maxmemory`.
    _memory: Aside,
}

/// The comparison of one value.
pub struct Differ {
    scan: Scan,
    stage: Stage,
    their_bytes: usize,
    memory: Aside,
}

enum Stage {
    /// With the level and the nodes of the top of the replica's tree, once it has answered.
    Scanning(Option<(usize, Vec<Summary>)>),
    Matching(Matching),
    /// Without a listing if too many buckets differ.
    Naming(Matches, Option<Naming>),
    /// The value has to be sent whole.
    Futile,
}

/// The search for the names in the buckets that differ.
struct Naming {
    buckets: Vec<u32>,
    /// How many of these the replica has been told.
    told: usize,
    /// The replica's next page; `None` after its last.
    page: Option<u32>,
    listing: Listing,
}

impl Naming {
    /// `None` if too many buckets differ.
    fn new(matches: &Matches, terms: &Terms) -> Option<Naming> {
        let most = terms.buckets / DIFFERING_DIVISOR;
        let differing = matches.missing(terms.buckets).flatten().map(|bucket| bucket as u32);
        let buckets = Some(Vec::from_iter(differing.take(most + 1))).filter(|all| all.len() <= most)?;
        let mut listing = Listing::new(terms);
        listing.want(&buckets);
        listing.walk.is_over = buckets.is_empty();
        Some(Naming { told: 0, page: (!buckets.is_empty()).then_some(0), buckets, listing })
    }

    /// The buckets of the next question.
    fn untold(&self) -> &[u32] {
        &self.buckets[self.told..self.buckets.len().min(self.told + MAX_BUCKETS)]
    }
}

impl Differ {
    /// Begins to compare the value of `entry`; `None` if that has a compact encoding.
    pub fn begin(entry: &mut Entry, seed: u64, chunk_bytes: usize) -> Option<Differ> {
        let terms = Terms::of(entry, seed, chunk_bytes);
        let scan = aside(|| Scan::begin(entry, terms))?;
        Some(Differ { scan, stage: Stage::Scanning(None), their_bytes: 0, memory: Aside::default() })
    }

    /// What to ask the replica, if anything. It stays the same until it is answered.
    pub fn question(&self) -> Option<Question> {
        let topic = match &self.stage {
            Stage::Scanning(None) => Topic::Top,
            Stage::Matching(matching) => matching.topic()?,
            Stage::Naming(_, Some(naming)) => Topic::Names {
                page: naming.page?,
                buckets: naming.untold().to_vec(),
                total: naming.buckets.len(),
            },
            Stage::Scanning(Some(_)) | Stage::Naming(_, None) | Stage::Futile => return None,
        };
        Some(Question { terms: self.scan.terms.clone(), topic })
    }

    /// Takes the answer to [`Differ::question`].
    pub fn take(&mut self, reply: Reply) {
        match (&mut self.stage, reply) {
            (Stage::Scanning(top), Reply::Top { bytes, level, nodes }) => {
                *top = Some((level, nodes));
                self.their_bytes = bytes;
            }
            (Stage::Matching(matching), Reply::Children(children)) => aside(|| matching.take(children)),
            (Stage::Naming(_, Some(naming)), Reply::Noted) => naming.told += naming.untold().len(),
            (Stage::Naming(_, Some(naming)), Reply::Names { names, is_last }) => {
                naming.told = naming.buckets.len();
                naming.page = naming.page.filter(|_| !is_last).map(|page| page + 1);
                naming.listing.add(names);
            }
            (_, Reply::Unlike { bytes }) => (self.stage, self.their_bytes) = (Stage::Futile, bytes),
            _ => self.stage = Stage::Futile,
        }
    }

    /// Goes on for the rest of `slice`, with the present `entry` of the key. Returns whether the comparison has ended.
    pub fn advance(&mut self, entry: Option<&mut Entry>, slice: &mut Slice) -> bool {
        let has_ended = aside(|| self.work(entry?, slice));
        if has_ended.is_none() {
            self.stage = Stage::Futile;
        }
        self.memory.set(match &self.stage {
            Stage::Scanning(_) | Stage::Futile => 0,
            Stage::Matching(matching) => matching.bytes(),
            Stage::Naming(matches, naming) => {
                matches.bytes() + naming.as_ref().map_or(0, |own| own.listing.bytes)
            }
        });
        has_ended.unwrap_or(true)
    }

    /// [`Differ::advance`]; `None` if the value has to be sent whole.
    fn work(&mut self, entry: &mut Entry, slice: &mut Slice) -> Option<bool> {
        if matches!(self.stage, Stage::Futile) {
            return None;
        }
        if !self.scan.advance(entry, slice)? {
            return Some(false);
        }
        let Scan { terms, tree, .. } = &self.scan;
        if let Stage::Scanning(Some((level, top))) = &mut self.stage {
            let chunk_bytes = terms.chunk_bytes.max(entry.weight() / tree.chunk_count().max(1));
            self.stage = Stage::Matching(Matching::new(tree, chunk_bytes, *level, std::mem::take(top)));
        }
        if let Stage::Matching(matching) = &mut self.stage
            && matching.advance(tree, slice)
        {
            let matches = std::mem::take(&mut matching.matches);
            let naming = Naming::new(&matches, terms);
            if matches.is_empty() || naming.is_none() && terms.kind != Kind::Stream {
                return None;
            }
            self.stage = Stage::Naming(matches, naming);
        }
        let Stage::Naming(_, naming) = &mut self.stage else { return Some(false) };
        let Some(Naming { listing, page, .. }) = naming else { return Some(true) };
        while !listing.walk.is_over && !slice.is_over() {
            listing.step(entry.object()?, terms, slice);
        }
        Some(listing.walk.is_over && page.is_none())
    }

    /// The outcome of a comparison that has just ended. `entry` is that of its last [advance](Differ::advance).
    pub fn finish(self, entry: Option<&Entry>) -> Outcome {
        let Differ { scan: Scan { terms, watch, tree, starts, .. }, stage, their_bytes, memory } = self;
        let Stage::Naming(matches, naming) = stage else {
            return Outcome { their_bytes, ..Outcome::default() };
        };
        let mut names = naming.map(|naming| naming.listing.names);
        let mut names_of =
            |group: &[u8]| Some(Vec::from_iter(names.as_mut()?.remove(group).unwrap_or_default()));
        let difference = match (watch, entry.and_then(Entry::object)) {
            (Watch::Text(scanned), _) => {
                Difference::Text { missing: matches.missing(scanned.len()).collect(), scanned }
            }
            (Watch::Document(scanned), _) => Difference::Document { scanned, matches },
            (Watch::Journal(changes), Some(Object::Bloom(filter))) => {
                let names = matches.missing(tree.len()).flat_map(|range| filter.names_of(range));
                Difference::Members(changes, names.collect())
            }
            (Watch::Journal(changes), _) => {
                Difference::Members(changes, names_of(b"").expect("a table without names is sent whole"))
            }
            (Watch::List, _) => Difference::List(KnownNodes { starts, matches, first: 0 }),
            (Watch::Stream(groups), _) => {
                let named = |(group, changes): (Name, Changes)| {
                    let names = names_of(&group)?;
                    Some((group, (changes, names)))
                };
                let groups = groups.into_iter().filter_map(named).collect();
                Difference::Stream(KnownNodes { starts, matches, first: terms.buckets }, groups)
            }
        };
        Outcome { difference: Some(difference), their_bytes, _memory: memory }
    }
}
