//! Keyspace event classes: the letters of `notify-keyspace-events` as bits.
//!
//! Commands test `config.int(id::NOTIFY_KEYSPACE_EVENTS) & notify::STRING`, so disabled events cost a single
//! relaxed load.

/// K: publish on `__keyspace@<db>__` channels.
pub const KEYSPACE: i64 = 1 << 0;
/// E: publish on `__keyevent@<db>__` channels.
pub const KEYEVENT: i64 = 1 << 1;
/// g: generic commands: DEL, EXPIRE, RENAME...
pub const GENERIC: i64 = 1 << 2;
/// $: strings.
pub const STRING: i64 = 1 << 3;
/// l: lists.
pub const LIST: i64 = 1 << 4;
/// s: sets.
pub const SET: i64 = 1 << 5;
/// h: hashes.
pub const HASH: i64 = 1 << 6;
/// z: sorted sets.
pub const SORTED_SET: i64 = 1 << 7;
/// x: a key expired.
pub const EXPIRED: i64 = 1 << 8;
/// e: a key was evicted.
pub const EVICTED: i64 = 1 << 9;
/// t: streams.
pub const STREAM: i64 = 1 << 10;
/// d: values of modules.
pub const MODULE: i64 = 1 << 11;
/// n: a key was created. Not part of [`ALL`].
pub const NEW_KEY: i64 = 1 << 12;
/// m: a missing key was accessed. Not part of [`ALL`].
pub const KEY_MISS: i64 = 1 << 13;
/// S: publish the changed fields of hashes on `__subkeyspace@<db>__` channels.
#[doc(hidden)]
pub const SUBKEYSPACE: i64 = 1 << 14;
/// T: publish the changed fields of hashes on `__subkeyevent@<db>__` channels.
#[doc(hidden)]
pub const SUBKEYEVENT: i64 = 1 << 15;
/// I: publish on a `__subkeyspaceitem@<db>__` channel for each changed field.
#[doc(hidden)]
pub const SUBKEYSPACE_ITEM: i64 = 1 << 16;
/// V: publish the changed fields of hashes on `__subkeyspaceevent@<db>__` channels.
#[doc(hidden)]
pub const SUBKEYSPACE_EVENT: i64 = 1 << 17;
/// o: a value was replaced as a whole. Not part of [`ALL`].
#[doc(hidden)]
pub const OVERWRITTEN: i64 = 1 << 18;
/// c: it was replaced by one of another type. Not part of [`ALL`].
#[doc(hidden)]
pub const TYPE_CHANGED: i64 = 1 << 19;
/// The channels that name fields. It is also the class of their events.
#[doc(hidden)]
pub const FIELD_CHANNELS: i64 = SUBKEYSPACE | SUBKEYEVENT | SUBKEYSPACE_ITEM | SUBKEYSPACE_EVENT;
/// All channels. Nothing is published unless one of them is on.
#[doc(hidden)]
pub const CHANNELS: i64 = KEYSPACE | KEYEVENT | FIELD_CHANNELS;
/// A: every class of changes by a command's name, of expiry and of eviction.
pub const ALL: i64 = GENERIC | STRING | LIST | SET | HASH | SORTED_SET | EXPIRED | EVICTED | STREAM | MODULE;

/// The letters in the order of CONFIG GET.
const LETTERS: [(char, i64); 20] = [
    ('g', GENERIC),
    ('$', STRING),
    ('l', LIST),
    ('s', SET),
    ('h', HASH),
    ('z', SORTED_SET),
    ('x', EXPIRED),
    ('e', EVICTED),
    ('t', STREAM),
    ('d', MODULE),
    ('n', NEW_KEY),
    ('o', OVERWRITTEN),
    ('c', TYPE_CHANGED),
    ('K', KEYSPACE),
    ('E', KEYEVENT),
    ('m', KEY_MISS),
    ('S', SUBKEYSPACE),
    ('T', SUBKEYEVENT),
    ('I', SUBKEYSPACE_ITEM),
    ('V', SUBKEYSPACE_EVENT),
];

/// Parses letters into bits; `None` if a letter is unknown.
pub(super) fn parse(text: &str) -> Option<i64> {
    text.chars().try_fold(0, |bits, letter| match letter {
        'A' => Some(bits | ALL),
        _ => LETTERS.iter().find(|(known, _)| *known == letter).map(|(_, bit)| bits | bit),
    })
}

/// Formats bits as letters, with `A` for all classes it represents.
pub(super) fn print(bits: i64) -> String {
    let all = bits & ALL == ALL;
    let shown = LETTERS.iter().filter(|(_, bit)| bits & bit != 0 && !(all && ALL & bit != 0));
    all.then_some('A').into_iter().chain(shown.map(|(letter, _)| *letter)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn letters_come_back_in_canonical_order() {
        for (given, printed) in [
            ("", ""),
            ("KEA", "AKE"),
            ("Kg$lshzxetd", "AK"),
            ("mE", "Em"),
            ("nKA", "AnK"),
            ("Ecnog$", "g$nocE"),
            ("xElg", "glxE"),
            ("VITSmh", "hmSTIV"),
        ] {
            assert_eq!(print(parse(given).expect("known letters")), printed, "{given}");
        }
        assert_eq!(parse("KEq"), None);
    }
}
