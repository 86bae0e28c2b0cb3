//! The shards of a Redis Cluster, as CLUSTER NODES describes them.

use super::Address;
use crate::ordered::ColdSort;
use crate::state::keyspace::partition::SLOTS;
use std::ops::RangeInclusive;

/// A primary and its replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Shard {
    /// The node id of the primary.
    pub(crate) id: String,
    pub(crate) address: Address,
    pub(crate) slots: Vec<RangeInclusive<u16>>,
    /// The node ids and addresses of the replicas.
    pub(crate) replicas: Vec<(String, Address)>,
}

impl Shard {
    /// Its slots, one by one.
    pub(crate) fn each_slot(&self) -> impl Iterator<Item = usize> {
        self.slots.iter().cloned().flatten().map(usize::from)
    }
}

/// The shards in the `text` that the node at `teller` has sent, those with slots first; `None` if it is malformed. A
/// primary that has failed and has no slots is left out.
pub(crate) fn parse(text: &str, teller: &Address) -> Option<Vec<Shard>> {
    let (mut shards, mut replicas) = (Vec::new(), Vec::new());
    for line in text.lines().filter(|line| !line.is_empty()) {
        let words: Vec<&str> = line.split(' ').collect();
        let [id, address, flags, primary, _, _, _, _, slots @ ..] = &words[..] else { return None };
        let has = |flag| flags.split(',').any(|other| other == flag);
        let address = Address::parse(address.split(['@', ',']).next()?)?.told_by(teller);
        // Slots in brackets are being moved, and are also listed at their owner.
        let slots = slots.iter().filter(|word| !word.is_empty() && !word.starts_with('['));
        let slots: Vec<_> = slots.map(|word| range(word)).collect::<Option<_>>()?;
        if has("slave") {
            replicas.push((*primary, id.to_string(), address));
        } else if has("master") && !(slots.is_empty() && (has("fail") || has("noaddr") || has("handshake"))) {
            shards.push(Shard { id: id.to_string(), address, slots, replicas: Vec::new() });
        }
    }
    for (primary, id, address) in replicas {
        if let Some(shard) = shards.iter_mut().find(|shard| shard.id == primary) {
            shard.replicas.push((id, address));
        }
    }
    shards.cold_sort_by_key(|shard| (shard.slots.is_empty(), shard.address.clone()));
    (!shards.is_empty()).then_some(shards)
}

fn range(word: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = word.split_once('-').unwrap_or((word, word));
    Some(first.parse().ok()?..=last.parse().ok().filter(|last| *last < SLOTS)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shards_are_found() {
        let text = "r ::1:3@13,name slave a 0 0 1 connected\n\
                    e 10.0.0.1:1@11 master - 0 0 0 connected\n\
                    a :2@12 myself,master - 0 0 1 connected 0-2 9 [9->-e]\n\
                    d 10.0.0.4:4@14 master,fail - 0 0 0 disconnected\n";
        let teller = Address { host: "seed".into(), port: 2 };
        let shards = parse(text, &teller).unwrap();
        assert_eq!(shards.iter().map(|shard| &*shard.id).collect::<Vec<_>>(), ["a", "e"]);
        assert_eq!((&shards[0].address, shards[0].each_slot().collect()), (&teller, vec![0, 1, 2, 9]));
        assert_eq!(shards[0].replicas[0].1.to_string(), "[::1]:3");
        assert_eq!(parse("a :2@12 master - 0 0 1 connected 0-16384", &teller), None);
    }
}
