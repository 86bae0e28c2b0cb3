//! Events that name the changed fields of a hash, which Redis calls subkey notifications.
//!
//! Such an event follows the ordinary one of its key, and is held back, undone and sent like any other. Its class is
//! [`notify::FIELD_CHANNELS`], and its name carries the fields: `hset,<base64>,<base64>`. So votes and their stored form need
//! no further member, and a node that does not know the class ignores the event.

use super::events::is_silent;
use crate::config::{id, notify};
use crate::memory::{self, Copies};
use crate::state::State;
use base64::prelude::{BASE64_STANDARD, Engine};

/// Precedes each field in the name of an event. Base64 does not use it.
const SEPARATOR: char = ',';
/// The memory of a message apart from its key and fields.
const MESSAGE_BYTES: usize = 128;
/// The copies of a message that may exist at once: in its notice, the effects, a link and a client's output.
const COPIES: usize = 4;

/// The fields of a hash that one command or expiry has changed.
pub(crate) struct ChangedFields {
    count: u64,
    /// The encoded fields; `None` if their events are off.
    names: Option<String>,
}

impl ChangedFields {
    #[inline]
    pub(crate) fn new(state: &State) -> ChangedFields {
        let is_on = state.notifies(notify::FIELD_CHANNELS)
            && state.notifies(notify::HASH)
            && !is_silent()
            && state.are_events_heard();
        ChangedFields { count: 0, names: is_on.then(String::new) }
    }

    /// Whether the names of added fields are kept for an event.
    #[inline]
    pub(crate) fn keeps_names(&self) -> bool {
        self.names.is_some()
    }

    #[inline]
    pub(crate) fn add(&mut self, field: &[u8]) {
        self.count += 1;
        if self.keeps_names() {
            self.add_name(field);
        }
    }

    #[cold]
    fn add_name(&mut self, field: &[u8]) {
        let Some(names) = &mut self.names else { return };
        if !memory::fits(Copies::Message, names.len() + field.len()) {
            self.names = None;
            return;
        }
        names.push(SEPARATOR);
        BASE64_STANDARD.encode_string(field, names);
    }

    #[inline]
    pub(crate) fn count(&self) -> u64 {
        self.count
    }

    /// The name of the event that tells of these fields after the ordinary `event`; `None` if there is to be none.
    #[inline]
    pub(crate) fn event_name(&self, event: &str) -> Option<String> {
        self.names.as_deref().map(|names| [event, names].concat())
    }
}

/// Calls `publish` with the channel and text of each message of an event, whose `name` is from [`ChangedFields::event_name`].
pub(super) fn publish(
    state: &State,
    name: &str,
    db: usize,
    key: &[u8],
    mut publish: impl FnMut(Vec<u8>, &[u8]),
) {
    let Some((event, names)) = name.split_once(SEPARATOR) else { return };
    let fields = || names.split(SEPARATOR).filter_map(|name| BASE64_STANDARD.decode(name).ok());
    let wanted = state.config.int(id::NOTIFY_KEYSPACE_EVENTS) & notify::FIELD_CHANNELS;

    // A newline ends the key in the channel of a field.
    let is_per_field = wanted & notify::SUBKEYSPACE_ITEM != 0 && !key.contains(&b'\n');
    // Each message repeats the key, so together they can be far larger than their request.
    let kinds = wanted.count_ones() as usize;
    let messages = kinds + if is_per_field { names.split(SEPARATOR).count() } else { 0 };
    let bytes = COPIES * (messages * (key.len() + MESSAGE_BYTES) + kinds * names.len());
    if !memory::has_room(bytes) || !state.fits_at_other_nodes(bytes) {
        return;
    }

    let mut list = Vec::new();
    for field in fields() {
        if !list.is_empty() {
            list.push(b',');
        }
        push_with_length(&mut list, &field);
    }
    if wanted & notify::SUBKEYSPACE != 0 {
        let text = [event.as_bytes(), b"|", list.as_slice()].concat();
        publish([format!("__subkeyspace@{db}__:").as_bytes(), key].concat(), &text);
    }
    if wanted & notify::SUBKEYEVENT != 0 {
        let mut text = Vec::new();
        push_with_length(&mut text, key);
        text.push(b'|');
        text.extend_from_slice(&list);
        publish(format!("__subkeyevent@{db}__:{event}").into_bytes(), &text);
    }
    if is_per_field {
        let start = format!("__subkeyspaceitem@{db}__:");
        for field in fields() {
            publish([start.as_bytes(), key, b"\n", field.as_slice()].concat(), event.as_bytes());
        }
    }
    if wanted & notify::SUBKEYSPACE_EVENT != 0 {
        publish([format!("__subkeyspaceevent@{db}__:{event}|").as_bytes(), key].concat(), &list);
    }
}

/// Appends `<length>:<name>`.
fn push_with_length(text: &mut Vec<u8>, name: &[u8]) {
    text.extend_from_slice(itoa::Buffer::new().format(name.len()).as_bytes());
    text.push(b':');
    text.extend_from_slice(name);
}
