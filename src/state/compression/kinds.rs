//! Sorts samples into *kinds*: strings that have much in common which their dictionaries lack. Pure.
//!
//! A string is described by the smallest hashes of those grams, as in Broder's MinHash. It joins the kind whose first string shares most of them.

use super::encoders::Encoders;
use crate::store::compression::grams;
use hashbrown::HashMap;

/// How many grams describe a string, and how many of them it has to share with its kind.
const SKETCH_GRAMS: usize = 32;
const MIN_SHARED: usize = 5;
/// Further strings that are like no other are left out.
const MAX_KINDS: usize = 1024;

/// The kinds that have several of the `samples`.
pub(super) fn sort<'s>(samples: &[&'s [u8]], encoders: &Encoders) -> Vec<Vec<&'s [u8]>> {
    let mut kinds: Vec<Vec<&[u8]>> = Vec::new();
    let mut kind_by_gram = HashMap::new();
    for sample in samples {
        let encoder = encoders.choose(sample);
        let mut sketch = Vec::from_iter(grams(sample, 1).filter(|gram| !encoder.knows(*gram)));
        sketch.sort_unstable();
        sketch.dedup();
        sketch.truncate(SKETCH_GRAMS);
        let mut votes =
            Vec::<u32>::from_iter(sketch.iter().filter_map(|gram| kind_by_gram.get(gram).copied()));
        votes.sort_unstable();
        match votes.chunk_by(u32::eq).max_by_key(|same| same.len()) {
            Some(same) if same.len() >= MIN_SHARED => kinds[same[0] as usize].push(sample),
            _ if kinds.len() < MAX_KINDS => {
                for gram in sketch {
                    kind_by_gram.entry(gram).or_insert(kinds.len() as u32);
                }
                kinds.push(vec![sample]);
            }
            _ => {}
        }
    }
    kinds.retain(|kind| kind.len() > 1);
    kinds
}
