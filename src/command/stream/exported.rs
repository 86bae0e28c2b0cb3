//! What followers run in place of the commands on streams that depend on the clock or on the layout of nodes, or that
//! Redis 7.0 lacks (`engine/keys/exported.rs`). Each function is called after its change, and does nothing without followers.

use crate::engine::keys::Keys;
use crate::state::replication::exported::Audience;
use crate::store::entry::ValueRef;
use crate::store::extra::Extra;
use crate::store::types::stream::{References, Stream, StreamId};
use crate::store::value::Object;
use shoal_protocol::resp::{Args, OwnedArgs};

const WITH_DETAILS: Audience = Audience::With(Extra::StreamDetails);
const WITHOUT_DETAILS: Audience = Audience::Without(Extra::StreamDetails);

/// Commands, each for its audience.
struct Commands(Vec<(Audience, OwnedArgs)>);

impl Commands {
    fn add(&mut self, audience: Audience, head: &[&[u8]], ids: &[StreamId]) -> &mut OwnedArgs {
        let mut args = OwnedArgs::from_iter(head);
        args.extend(ids.iter().map(|id| id.spelled()));
        &mut self.0.push_mut((audience, args)).1
    }
}

/// Sends the commands that `describe` makes of the stream at `key`.
#[inline]
fn export(keys: &mut Keys, key: &[u8], describe: impl FnOnce(&Stream, &mut Commands)) {
    if keys.is_followed(key)
        && let Some(ValueRef::Object(Object::Stream(stream))) = keys.peek(key).map(|entry| entry.value())
    {
        let mut commands = Commands(Vec::new());
        describe(stream, &mut commands);
        commands.0.iter().for_each(|(audience, args)| keys.export(key, *audience, args.as_args()));
    }
}

/// The entry `id` has been added, perhaps as the `message` of an idempotent producer.
pub(super) fn added(
    keys: &mut Keys,
    key: &[u8],
    id: StreamId,
    pairs: Args,
    message: Option<(&[u8], Vec<u8>)>,
) {
    export(keys, key, |_, commands| {
        let plain = if message.is_some() { WITHOUT_DETAILS } else { Audience::All };
        commands.add(plain, &[b"XADD", key], &[id]).extend(pairs);
        if let Some((producer, name)) = message {
            commands.add(WITH_DETAILS, &[b"XADD", key, b"IDMP", producer, &name], &[id]).extend(pairs);
        }
    });
}

/// The stream has been trimmed. If that has minded `references`, these are the `ids` that are gone.
pub(super) fn trimmed(keys: &mut Keys, key: &[u8], references: References, ids: &[StreamId]) {
    export(keys, key, |stream, commands| {
        match stream.first_id() {
            Some(first) => commands.add(Audience::All, &[b"XTRIM", key, b"MINID"], &[first]),
            None => commands.add(Audience::All, &[b"XTRIM", key, b"MAXLEN", b"0"], &[]),
        };
    });
    deleted(keys, key, references, ids);
}

/// Some of these `ids` may have been deleted.
pub(super) fn deleted(keys: &mut Keys, key: &[u8], references: References, ids: &[StreamId]) {
    export(keys, key, |stream, commands| {
        let gone: Vec<StreamId> = ids.iter().copied().filter(|id| !stream.contains(*id)).collect();
        if !gone.is_empty() {
            commands.add(Audience::All, &[b"XDEL", key], &gone);
            for group in stream.groups().keys().filter(|_| references == References::Delete) {
                commands.add(Audience::All, &[b"XACK", key, group], &gone);
            }
        }
    });
}

/// The `group` has got a new `consumer`.
pub(super) fn consumer(keys: &mut Keys, key: &[u8], group: &[u8], consumer: &[u8]) {
    export(keys, key, |_, commands| {
        commands.add(Audience::All, &[b"XGROUP", b"CREATECONSUMER", key, group, consumer], &[]);
    });
}

/// The `group` has read on.
pub(super) fn position(keys: &mut Keys, key: &[u8], group: &[u8]) {
    export(keys, key, |stream, commands| {
        let found = &stream.groups()[group];
        let read = found.entries_read.map_or("-1".into(), |count| count.to_string());
        commands
            .add(Audience::All, &[b"XGROUP", b"SETID", key, group], &[found.last_id])
            .extend(["ENTRIESREAD", &read]);
    });
}

/// These `ids` may have been delivered, given back or acknowledged in the `group`.
pub(super) fn pending(keys: &mut Keys, key: &[u8], group: &[u8], ids: &[StreamId]) {
    export(keys, key, |stream, commands| {
        let all = stream.groups()[group].pending();
        // XCLAIM would end the wait for an entry that has been deleted.
        let ids: Vec<StreamId> =
            ids.iter().copied().filter(|id| all.get(id).is_none() || stream.contains(*id)).collect();
        for ids in ids.chunk_by(|one, next| all.get(one) == all.get(next)) {
            let Some(pending) = all.get(&ids[0]) else {
                commands.add(Audience::All, &[b"XACK", key, group], ids);
                continue;
            };
            let (at_ms, count) =
                (pending.shown_ms().to_string(), pending.deliveries.min(i64::MAX as u64).to_string());
            let (audience, consumer) = match &pending.consumer {
                Some(consumer) => (Audience::All, &consumer[..]),
                // As in a snapshot.
                None => (WITHOUT_DETAILS, &b"released"[..]),
            };
            let claim = commands.add(audience, &[b"XCLAIM", key, group, consumer, b"0"], ids);
            claim.extend(["TIME", &at_ms, "RETRYCOUNT", &count, "FORCE", "JUSTID"]);
        }
    });
}
