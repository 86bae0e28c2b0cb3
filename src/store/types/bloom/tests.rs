use super::*;

fn filter(capacity: u64, expansion: u32) -> Bloom {
    Bloom::new(&Header::new(capacity, 0.01, expansion, false)).unwrap()
}

fn add(filter: &mut Bloom, item: u32) -> Result<bool, Refusal> {
    filter.add(&item.to_le_bytes(), |_, _| true)
}

#[test]
fn no_item_is_forgotten_and_few_others_are_found() {
    let mut filter = filter(1000, 2);
    (0..20_000).for_each(|item| _ = add(&mut filter, item).unwrap());
    let found =
        |items: std::ops::Range<u32>| items.filter(|item| filter.contains(&item.to_le_bytes())).count();
    assert_eq!((found(0..20_000), filter.links().len()), (20_000, 5));
    assert!((100..260).contains(&found(20_000..40_000)));
}

#[test]
fn an_item_copies_only_its_own_chunks_from_a_snapshot_or_a_clone() {
    let mut filter = filter(400_000_000, 2);
    (0..100).for_each(|item| _ = add(&mut filter, item));
    let copies = [filter.freeze(), filter.clone()];
    assert_eq!(add(&mut filter, 100), Ok(true));
    for copy in copies {
        let chunks = filter.last().bits.chunks().zip(copy.last().bits.chunks());
        assert_eq!(chunks.filter(|(ours, theirs)| !std::ptr::eq(*ours, *theirs)).count(), 8);
        assert!(!copy.contains(&100u32.to_le_bytes()) && copy.items() == 100);
    }
    assert!(filter.weight() > 550_000_000);
}

#[test]
fn a_filter_that_may_not_grow_stays_as_it_is() {
    let mut header = Header::new(100_000, 0.01, 32768, false);
    (header.items, header.links[0].items) = (100_000, 100_000);
    for (expansion, refusal) in [(32768, Refusal::TooLarge), (2, Refusal::NoRoom), (0, Refusal::Exhausted)] {
        header.expansion = expansion;
        let mut filter = Bloom::new(&header).unwrap();
        assert_eq!(filter.add(b"item", |_, _| false), Err(refusal));
        assert_eq!(filter.header(), header);
    }
}

/// Also what is undone has to reach a replica in a full sync.
#[test]
fn changes_are_undone_and_the_journal_names_them() {
    for seed in 0..40 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut filter = filter([2, 50, 20_000][seed as usize % 3], 2);
        let (changes, mut copy) = (filter.journal().follow(), LooseBits::default());
        let mut send = |filter: &Bloom| {
            changes.take().iter().for_each(|name| copy.set(name, &filter.named(name).unwrap()).unwrap());
        };
        for _ in 0..30 {
            let (before, checkpoint) = (filter.clone(), change(&mut filter, &mut rng));
            send(&filter);
            if rng.bool() {
                filter.restore(checkpoint);
                assert!(filter == before, "seed {seed}");
                send(&filter);
            }
        }
        let is_followed = filter.journal().feeds(&changes);
        assert!(is_followed || seed % 3 < 2);
        assert!(!is_followed || copy.finish(&filter.header()) == Some(filter), "seed {seed}");
    }
}

fn change(filter: &mut Bloom, rng: &mut fastrand::Rng) -> Checkpoint {
    if rng.u8(..4) == 0 {
        let (offset, len) = (rng.u64(..filter.bytes() + 2), rng.usize(..filter.bytes() as usize / 2));
        let checkpoint = filter.before_writing(offset, len);
        let _ = filter.write(offset, &vec![rng.u8(..); len]);
        return checkpoint;
    }
    let items: Vec<[u8; 2]> = (0..rng.usize(1..9)).map(|_| rng.u16(..).to_le_bytes()).collect();
    let checkpoint = filter.before_adding(items.iter().map(|item| &item[..]));
    items.iter().for_each(|item| _ = filter.add(item, |_, _| true));
    checkpoint
}
