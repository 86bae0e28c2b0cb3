//! Serialised streams: the nodes unchanged, then ids and counters, then the consumer groups.
//!
//! Five versions of the format can be read; they were introduced by Redis 5, 7.0, 7.2, 8.6 and 8.8. The third
//! stores the activity time of consumers, the fifth also idempotent producers and entries without a consumer.
//! These two are written for streams that need them, the second for all others. A file always has the second, which
//! every server reads, and beside it what that cannot hold ([`exact_rest`]).

use super::kind;
use super::read::Reader;
use super::write::Writer;
use crate::types::listpack::Listpack;
use crate::types::stream::{Group, Producers, Stream, StreamId};
use shoal_base::ordered::ColdSort;
use std::collections::BTreeMap;

pub(super) fn raw_id(id: StreamId) -> [u8; 16] {
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&id.ms.to_be_bytes());
    bytes[8..].copy_from_slice(&id.seq.to_be_bytes());
    bytes
}

fn read_raw_id(bytes: &[u8]) -> Option<StreamId> {
    let (ms, seq) = bytes.split_first_chunk::<8>()?;
    Some(StreamId { ms: u64::from_be_bytes(*ms), seq: u64::from_be_bytes(seq.try_into().ok()?) })
}

/// Writes a stream.
pub fn write(stream: &Stream, writer: &mut Writer<'_>) {
    let version = version_for(stream);
    writer.byte(version);
    writer.length(stream.node_count());
    stream.dump_nodes().for_each(|node| write_node(node, writer));
    write_rest(version, stream, writer);
}

fn write_node((first, listpack): (StreamId, Listpack), writer: &mut Writer<'_>) {
    writer.string(&raw_id(first));
    writer.string(listpack.as_bytes());
}

/// The version that `stream` needs and what follows the nodes in it, unless the second version loses nothing.
pub(super) fn exact_rest(stream: &Stream) -> Option<Vec<u8>> {
    let version = version_for(stream);
    let mut consumers = stream.groups().values().flat_map(|group| group.consumers().values());
    (version == kind::STREAM_5 || consumers.any(|consumer| consumer.active_ms != consumer.seen_ms)).then(
        || {
            let mut rest = vec![version];
            write_rest(version, stream, &mut Writer::new(&mut rest, false));
            rest
        },
    )
}

/// Writes what follows the nodes.
pub(super) fn write_rest(version: u8, stream: &Stream, writer: &mut Writer<'_>) {
    let id = |id: StreamId, writer: &mut Writer<'_>| {
        writer.length(id.ms as usize);
        writer.length(id.seq as usize);
    };
    writer.length(stream.len() as usize);
    id(stream.last_id, writer);
    id(stream.first_id().unwrap_or_default(), writer);
    id(stream.max_deleted_id, writer);
    writer.length(stream.entries_added as usize);
    writer.length(stream.groups().len());
    for (name, group) in stream.groups() {
        writer.string(name);
        id(group.last_id, writer);
        write_group(version, group, writer);
    }
    if version == kind::STREAM_5 {
        write_producers(stream.producers.as_deref().unwrap_or(&Producers::default()), writer);
    }
}

/// The oldest version that can store the stream, but not older than the second.
pub(super) fn version_for(stream: &Stream) -> u8 {
    if stream.producers.is_some() || stream.groups().values().any(|group| group.released_len() > 0) {
        kind::STREAM_5
    } else if stream.groups().values().any(|group| !group.consumers().is_empty()) {
        kind::STREAM_3
    } else {
        kind::STREAM_2
    }
}

fn write_group(version: u8, group: &Group, writer: &mut Writer<'_>) {
    let write_id = |id: &StreamId, writer: &mut Writer<'_>| {
        raw_id(*id).into_iter().for_each(|byte| writer.byte(byte));
    };
    // An unknown number is stored as -1.
    writer.length(group.entries_read.unwrap_or(u64::MAX) as usize);
    writer.length(group.pending().len());
    for (id, pending) in group.pending() {
        write_id(id, writer);
        writer.time_ms(pending.shown_ms());
        writer.length(pending.deliveries as usize);
    }
    let mut released: Vec<_> =
        group.pending().iter().filter(|(_, pending)| pending.consumer.is_none()).collect();
    // In older versions every pending entry has a consumer.
    let has_stand_in = version != kind::STREAM_5 && !released.is_empty();
    writer.length(group.consumers().len() + usize::from(has_stand_in));
    let owned = group.pending_of_all();
    for (name, consumer) in group.consumers() {
        writer.string(name);
        writer.time_ms(consumer.seen_ms);
        if version >= kind::STREAM_3 {
            writer.time_ms(consumer.active_ms);
        }
        writer.length(consumer.pending_len());
        owned.get(name).into_iter().flatten().for_each(|id| write_id(id, writer));
    }
    if has_stand_in {
        let mut name = b"released".to_vec();
        while group.consumers().contains_key(&*name) {
            name.push(b'_');
        }
        writer.string(&name);
        writer.time_ms(0);
    }
    if has_stand_in || version == kind::STREAM_5 {
        released.cold_sort_by_key(|(_, pending)| pending.delivered_ms);
        writer.length(released.len());
        released.iter().for_each(|(id, _)| write_id(id, writer));
    }
}

fn write_producers(producers: &Producers, writer: &mut Writer<'_>) {
    writer.length(producers.duration_s as usize);
    writer.length(producers.most as usize);
    writer.length(producers.messages().len());
    for (name, messages) in producers.messages() {
        writer.string(name);
        writer.length(messages.len());
        for (name, id) in messages {
            writer.string(name);
            writer.length(id.ms as usize);
            writer.length(id.seq as usize);
        }
    }
    writer.length(producers.added as usize);
    writer.length(producers.duplicates as usize);
}

fn read_producers(reader: &mut Reader<'_>) -> Option<Producers> {
    let mut producers = Producers::default();
    (producers.duration_s, producers.most) = (reader.length()?, reader.length()?);
    if producers.duration_s > Producers::MAX_DURATION_S {
        return None;
    }
    for _ in 0..reader.length()? {
        let producer = reader.string()?;
        for _ in 0..reader.length()? {
            let name = reader.string()?;
            producers.remember(&producer, &name, StreamId { ms: reader.length()?, seq: reader.length()? });
        }
    }
    producers.added = reader.length()?;
    producers.duplicates = reader.length()?;
    Some(producers)
}

/// Reads a stream of any version.
pub fn read(version: u8, reader: &mut Reader<'_>) -> Option<Stream> {
    read_rest(version, read_nodes(reader)?, reader)
}

/// Reads the nodes of a stream, and takes the `rest` from [`exact_rest`].
pub(super) fn read_exact(reader: &mut Reader<'_>, rest: &[u8]) -> Option<Stream> {
    let mut rest = reader.nested(rest);
    let version = rest.byte().filter(|version| matches!(*version, kind::STREAM_3 | kind::STREAM_5))?;
    let nodes = read_nodes(reader)?;
    if reader.is_of_stream() {
        skip_rest(reader)?;
    }
    read_rest(version, nodes, &mut rest)
}

/// Passes what follows the nodes in the second version.
fn skip_rest(reader: &mut Reader<'_>) -> Option<()> {
    (0..8).try_for_each(|_| reader.length().map(drop))?;
    for _ in 0..reader.length()? {
        reader.string()?;
        read_group(kind::STREAM_2, reader)?;
    }
    Some(())
}

fn read_nodes(reader: &mut Reader<'_>) -> Option<Vec<(StreamId, Listpack)>> {
    let mut nodes = Vec::new();
    for _ in 0..reader.length()? {
        let first = read_raw_id(&reader.string()?)?;
        nodes.push((first, Listpack::from_bytes(&reader.string()?)?));
    }
    Some(nodes)
}

fn read_rest(version: u8, nodes: Vec<(StreamId, Listpack)>, reader: &mut Reader<'_>) -> Option<Stream> {
    let id = |reader: &mut Reader<'_>| Some(StreamId { ms: reader.length()?, seq: reader.length()? });
    let len = reader.length()?;
    let last_id = id(reader)?;
    let (mut max_deleted_id, mut entries_added) = (StreamId::MIN, len);
    if version != kind::STREAM {
        let _first = id(reader)?;
        max_deleted_id = id(reader)?;
        entries_added = reader.length()?;
    }
    let mut groups = BTreeMap::new();
    for _ in 0..reader.length()? {
        let name: Box<[u8]> = (&*reader.string()?).into();
        let group = read_group(version, reader)?;
        if groups.insert(name, group).is_some() {
            return None;
        }
    }
    let mut stream = Stream::from_parts(nodes, len, last_id, max_deleted_id, entries_added, groups)?;
    if matches!(version, kind::STREAM_4 | kind::STREAM_5) {
        let producers = read_producers(reader)?;
        stream.producers = (producers != Producers::default()).then(|| Box::new(producers));
    }
    if version == kind::STREAM {
        // The first version does not store how many entries a group has read.
        let read: Vec<_> =
            stream.groups().values().map(|group| stream.entries_read_at(group.last_id)).collect();
        stream.groups_mut().values_mut().zip(read).for_each(|(group, read)| group.entries_read = read);
    }
    Some(stream)
}

fn read_group(version: u8, reader: &mut Reader<'_>) -> Option<Group> {
    let last_id = StreamId { ms: reader.length()?, seq: reader.length()? };
    let entries_read = if version == kind::STREAM { None } else { Some(reader.length()?) };
    let mut group = Group::new(last_id, entries_read.filter(|read| *read != u64::MAX));
    let mut pending = BTreeMap::new();
    for _ in 0..reader.length()? {
        let id = read_raw_id(&reader.array::<16>()?)?;
        pending.insert(id, (reader.time_ms()?, reader.length()?));
        // Each entry is yet to be filed under its group and its consumer.
        reader.afford(2 * size_of::<StreamId>(), pending.len() * super::ELEMENT_BYTES)?;
    }
    for _ in 0..reader.length()? {
        let name = reader.string()?.into_owned();
        let seen_ms = reader.time_ms()?;
        let active_ms = if version >= kind::STREAM_3 { reader.time_ms()? } else { seen_ms };
        group.consumer(&name, seen_ms).0.active_ms = active_ms;
        for _ in 0..reader.length()? {
            let id = read_raw_id(&reader.array::<16>()?)?;
            let (delivered_ms, deliveries) = pending.remove(&id)?;
            group.deliver(id, &name, delivered_ms, deliveries);
        }
    }
    if version == kind::STREAM_5 {
        for _ in 0..reader.length()? {
            let id = read_raw_id(&reader.array::<16>()?)?;
            group.release(id, pending.remove(&id)?.1);
        }
    }
    // Every pending entry must belong to a consumer, or have been given back.
    pending.is_empty().then_some(group)
}
