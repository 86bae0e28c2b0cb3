//! What must hold for any bytes taken as a primary's answer to PSYNC. Run by the fuzz target, and by `cargo test` on
//! the corpus and mutations of it.

use shoal_protocol::resp::replication::{StreamParser, SyncError, SyncEvent, SyncParser, Unit};

/// The snapshot, the units and the error are the same however the bytes are cut, and the units take no more bytes
/// than there are.
pub fn check(data: &[u8]) {
    let whole = receive(data, data.len().max(1));
    assert!(whole.units.iter().map(|unit| unit.bytes).sum::<u64>() <= data.len() as u64);
    assert!(whole.units.iter().flat_map(|unit| &unit.commands).all(|command| !command.as_args().is_empty()));
    for piece in [1, 3, 41] {
        assert_eq!(receive(data, piece), whole, "in pieces of {piece}: {}", data.escape_ascii());
    }
}

#[derive(Debug, Default, PartialEq)]
struct Received {
    snapshot: Vec<u8>,
    units: Vec<Unit>,
    error: Option<SyncError>,
}

fn receive(data: &[u8], piece: usize) -> Received {
    let (mut sync, mut stream, mut received) =
        (SyncParser::default(), StreamParser::default(), Received::default());
    let (mut start, mut end) = (0, 0);
    let mut run = || {
        while end < data.len() {
            end = data.len().min(end + piece);
            while let Some((event, len)) = sync.parse(&data[start..end])? {
                start += len;
                match event {
                    SyncEvent::Snapshot(bytes) => received.snapshot.extend_from_slice(bytes),
                    SyncEvent::Stream(bytes) => stream.feed(bytes),
                    _ => {}
                }
            }
            while let Some(unit) = stream.parse()? {
                received.units.push(unit);
            }
        }
        Ok(())
    };
    let error = run().err();
    Received { error, ..received }
}
