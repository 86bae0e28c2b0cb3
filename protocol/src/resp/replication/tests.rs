use super::*;

const ID: &str = "x123456789abcdef0123456789abcdef01234567";

/// The snapshot and the units in `wire`, which arrives in pieces of random sizes.
fn receive(wire: &[u8], random: &mut fastrand::Rng) -> Result<(Vec<u8>, Vec<Unit>), SyncError> {
    let (mut sync, mut stream) = (SyncParser::default(), StreamParser::default());
    let (mut snapshot, mut units, mut start, mut end) = (Vec::new(), Vec::new(), 0, 0);
    while end < wire.len() {
        end = wire.len().min(end + random.usize(1..100));
        while let Some((event, len)) = sync.parse(&wire[start..end])? {
            start += len;
            match event {
                SyncEvent::Snapshot(bytes) => snapshot.extend_from_slice(bytes),
                SyncEvent::Stream(bytes) => stream.feed(bytes),
                _ => {}
            }
        }
        while let Some(unit) = stream.parse()? {
            units.push(unit);
        }
    }
    Ok((snapshot, units))
}

fn random_unit(random: &mut fastrand::Rng, wire: &mut Vec<u8>) -> Unit {
    let (start, is_transaction) = (wire.len(), random.bool());
    let count = if is_transaction { random.usize(..4) } else { 1 };
    let mut command = || {
        let value: Vec<u8> = (0..random.usize(..60)).map(|_| b"*$\r\n1x"[random.usize(..6)]).collect();
        OwnedArgs::from_iter([&b"SET"[..], b"exec", &value])
    };
    let commands: Vec<OwnedArgs> = (0..count).map(|_| command()).collect();
    let [begin, end]: [&[u8]; 2] =
        if is_transaction { [b"*1\r\n$5\r\nMULTI\r\n", b"*1\r\n$4\r\nexec\r\n"] } else { [b"", b""] };
    wire.extend_from_slice(begin);
    commands.iter().for_each(|command| command.as_args().write_request(wire));
    wire.extend_from_slice(end);
    Unit { commands, bytes: (wire.len() - start) as u64 }
}

#[test]
fn what_a_primary_sends_is_read_back_however_it_is_cut() {
    for seed in 0..500 {
        let mut random = fastrand::Rng::with_seed(seed);
        // Full of beginnings of the mark.
        let snapshot: Vec<u8> = (0..random.usize(..20))
            .flat_map(|_| ID.as_bytes()[..random.usize(..ID_BYTES - 8)].to_vec())
            .collect();
        let (header, mark) =
            if random.bool() { (format!("EOF:{ID}"), ID) } else { (snapshot.len().to_string(), "") };
        let mut wire = format!("\n+FULLRESYNC {ID} 7\r\n\n\n${header}\r\n").into_bytes();
        wire.extend([&snapshot, mark.as_bytes()].concat());
        let units: Vec<Unit> = (0..random.usize(..10)).map(|_| random_unit(&mut random, &mut wire)).collect();
        assert_eq!(receive(&wire, &mut random), Ok((snapshot, units)), "seed {seed}");
    }
}

#[test]
fn half_a_transaction_is_no_unit() {
    let wire = b"+CONTINUE\r\n*1\r\n$5\r\nMULTI\r\n*2\r\n$4\r\nINCR\r\n$1\r\na\r\n";
    assert_eq!(receive(wire, &mut fastrand::Rng::with_seed(1)), Ok((Vec::new(), Vec::new())));
}

#[test]
fn garbage_is_named() {
    for (wire, error) in [
        ("HTTP/1.1 400\r\n".to_string(), SyncError::Answer),
        ("+FULLRESYNC short 1\r\n".into(), SyncError::Answer),
        ("+".repeat(MAX_LINE_BYTES), SyncError::Answer),
        (format!("+FULLRESYNC {ID} 1\r\n$-5\r\n"), SyncError::SnapshotHeader),
        ("+CONTINUE\r\nSET a b\r\n".into(), SyncError::NoCommand(b'S')),
        ("+CONTINUE\r\n*1\r\n$4\r\nEXEC\r\n".into(), SyncError::Nesting),
        ("+CONTINUE\r\n*1\r\n$x\r\n".into(), SyncError::Command(ParseError::InvalidBulkLength)),
    ] {
        assert_eq!(receive(wire.as_bytes(), &mut fastrand::Rng::with_seed(1)), Err(error), "{wire:?}");
    }
}
