//! The replica's side: answers the questions about one value, which must not change meanwhile.

use super::members::{Listing, Names};
use super::scan::Scan;
use super::tree::Node;
use super::{Question, Reply, Slice, Topic};
use crate::entry::Entry;
use shoal_base::memory::{For, aside, room};

/// A page of names ends once they take this much memory.
const PAGE_BYTES: usize = 192 << 10;
/// If long names take it beyond this, it might not fit into a message. The value is then sent whole.
const MAX_PAGE_BYTES: usize = 512 << 10;

/// What a replica has found out about its value.
pub struct Describer {
    /// `None` if the value cannot be compared.
    scan: Option<Scan>,
    /// The `bytes` of a [`Reply`].
    bytes: usize,
    /// The number of the page that the listing has.
    page: u32,
    listing: Option<Listing>,
}

impl Describer {
    /// Begins with the first `question` about the value of `entry`.
    pub fn begin(entry: Option<&mut Entry>, question: &Question) -> Describer {
        let bytes = entry.as_deref().map(Entry::weight).filter(|bytes| *bytes < room(For::Data)).unwrap_or(0);
        let entry = entry.filter(|entry| question.terms.suit(entry));
        let scan = aside(|| Scan::begin(entry?, question.terms.clone()));
        Describer { scan, bytes, page: 0, listing: None }
    }

    /// Works on `question` for the rest of `slice`; returns whether it can be answered.
    pub fn prepare(&mut self, entry: Option<&mut Entry>, question: &Question, slice: &mut Slice) -> bool {
        aside(|| self.work(entry?, question, slice)).unwrap_or_else(|| {
            self.scan = None;
            true
        })
    }

    fn work(&mut self, entry: &mut Entry, question: &Question, slice: &mut Slice) -> Option<bool> {
        let scan = self.scan.as_mut().filter(|scan| scan.terms == question.terms)?;
        if !scan.advance(entry, slice)? {
            return Some(false);
        }
        let Topic::Names { buckets, total, page } = &question.topic else { return Some(true) };
        let listing = self.listing.get_or_insert_with(|| Listing::new(&scan.terms));
        listing.want(buckets);
        if *page == self.page + 1 {
            (self.page, listing.names, listing.bytes) = (*page, Names::new(), 0);
        }
        while listing.wanted == *total && !listing.walk.is_over && listing.bytes < PAGE_BYTES {
            if slice.is_over() {
                return Some(false);
            }
            listing.step(entry.object()?, &scan.terms, slice);
        }
        (listing.bytes <= MAX_PAGE_BYTES).then_some(true)
    }

    /// The answer to a `question` that has been [prepared](Describer::prepare).
    pub fn reply(&self, question: &Question) -> Reply {
        self.describe(&question.topic).unwrap_or(Reply::Unlike { bytes: self.bytes })
    }

    fn describe(&self, topic: &Topic) -> Option<Reply> {
        let tree = &self.scan.as_ref()?.tree;
        let summaries = |nodes: &[Node]| Vec::from_iter(nodes.iter().map(Node::summary));
        Some(match topic {
            Topic::Top => {
                let (level, nodes) = tree.top();
                Reply::Top { bytes: self.bytes, level, nodes: summaries(nodes) }
            }
            Topic::Children { level, indexes } => {
                let children = |index: &u32| {
                    let (first, nodes) = tree.children(*level, *index)?;
                    Some((first, summaries(nodes)))
                };
                Reply::Children(indexes.iter().map(children).collect::<Option<_>>()?)
            }
            Topic::Names { total, page, .. } => match self.listing.as_ref().filter(|_| *page == self.page)? {
                listing if listing.wanted < *total => Reply::Noted,
                listing => Reply::Names { names: listing.names.clone(), is_last: listing.walk.is_over },
            },
        })
    }
}
