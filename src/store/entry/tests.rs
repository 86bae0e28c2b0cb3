use super::*;
use crate::types::list::{End, List, ListLimits};

fn bytes(entry: &Entry) -> Vec<u8> {
    match entry.value() {
        ValueRef::Inline(bytes) => bytes.to_vec(),
        ValueRef::Int(n) => n.to_string().into_bytes(),
        ValueRef::Shared(bytes) => bytes.to_vec(),
        ValueRef::Compressed(text) => text.plain(),
        ValueRef::Object(_) => panic!("not a string"),
    }
}

#[test]
fn every_shape_keeps_its_parts_through_every_change() {
    let values = [&b""[..], b"7", b"-12345", b"007", b"hello", &[b'x'; 64], &[b'y'; 5000]];
    let keys = [&b""[..], b"k", &[b'k'; 255], &[b'k'; 256], &[b'k'; 70_000]];
    let extras = [
        Extras::default(),
        Extras { expires_at: Some(5), ..Extras::default() },
        Extras { client_flags: 9, ..Extras::default() },
        Extras { expires_at: Some(-1), client_flags: u32::MAX, cas: 77 },
    ];
    for key in keys {
        for first in values {
            for before in extras {
                for second in values {
                    for after in extras {
                        let mut entry = Entry::new(key, Payload::string(first), before);
                        entry.set_clock(0xAB_CDEF);
                        entry.mark(Mark::Won, true);
                        entry.set_extras(after);
                        assert!(entry.is_marked(Mark::Won) && !entry.is_marked(Mark::Stale));
                        assert_eq!((bytes(&entry), entry.extras()), (first.to_vec(), after));
                        entry.assign(Payload::string(second), before);
                        assert_eq!((bytes(&entry), entry.extras()), (second.to_vec(), before));
                        assert!(!entry.is_marked(Mark::Won));
                        assert_eq!((entry.key(), entry.clock()), (key, 0xAB_CDEF));
                    }
                }
            }
        }
    }
}

#[test]
fn an_object_survives_every_change_of_its_entry() {
    let object = || {
        let mut list = List::new();
        list.push(End::Back, [&b"element"[..]], ListLimits::default());
        Payload::Object(Object::List(list))
    };
    let holds_it = |entry: &Entry| matches!(entry.value(), ValueRef::Object(list) if list.len() == 1);
    let extras = Extras { expires_at: Some(5), client_flags: 9, cas: 77 };
    for len in (0..=8).chain([255, 256, 259]) {
        let key = vec![b'k'; len];
        let mut entry = Entry::new(&key, object(), Extras::default());
        entry.set_extras(extras);
        assert!(holds_it(&entry) && holds_it(&entry.copy_as(b"copy")));
        assert_eq!((entry.key(), entry.extras()), (&key[..], extras));
        // Some of these strings fit into the same allocation, and the object into theirs.
        for text in [&b"7"[..], &[b'v'; 24], &[b'v'; 31], &[b'v'; 100]] {
            entry.assign(Payload::string(text), extras);
            assert_eq!(bytes(&entry), text);
            entry.assign(object(), extras);
            assert_eq!(entry.object_mut().map(|list| list.len()), Some(1));
        }
        assert_eq!(entry.renamed(b"other").into_object().map(|list| list.len()), Some(1));
    }
    assert_eq!(Entry::new(&[b'k'; 16], object(), Extras::default()).size(), 48);
}

#[test]
fn a_small_item_is_as_small_as_promised() {
    let plain = Entry::new(&[b'k'; 16], Payload::string(&[b'v'; 64]), Extras::default());
    assert_eq!(plain.size(), 88);
    let extras = Extras { expires_at: Some(1), ..Extras::default() };
    assert_eq!(Entry::new(&[b'k'; 16], Payload::string(&[b'v'; 64]), extras).size(), 96);
}

#[test]
fn a_change_of_a_long_string_leaves_a_reply_alone() {
    let mut entry = Entry::new(b"k", Payload::string(&[b'a'; 5000]), Extras::default());
    let ValueRef::Shared(reply) = entry.value() else { panic!("long strings are shared") };
    let reply = Arc::clone(reply);
    entry.shared_mut(1).expect("shared").push(b'!');
    assert_eq!((reply.len(), bytes(&entry).len()), (5000, 5001));
}

/// Appending one byte must not double the memory of a large string.
#[test]
fn a_large_string_that_grows_keeps_little_spare() {
    const LEN: usize = 8 << 20;
    let mut entry = Entry::new(b"k", Payload::Shared(Arc::new(vec![b'a'; LEN].into())), Extras::default());
    for _ in 0..3 {
        let bytes = entry.shared_mut(10).expect("shared");
        bytes.extend([b'b'; 10]);
        assert!(bytes.capacity() <= LEN + 10 + MAX_SPARE_BYTES, "{}", bytes.capacity());
    }
}

#[test]
fn tags_and_lock_survive_every_change_of_their_entry() {
    use crate::attachment::{Lock, OwnedTags};
    let lock = Lock { handle: 1, since_ms: 2, until_ms: 3, node: 4, client: 5, is_placeholder: false };
    let tags = OwnedTags::new([&b"tag"[..]].into_iter()).expect("within the limits");
    let tagged = Attachment { lock: None, tags: tags.as_tags() };
    let attachments = [Attachment::NONE, tagged, Attachment { lock: Some(lock), ..tagged }];
    let extras = Extras { expires_at: Some(5), client_flags: 9, cas: 77 };
    for key in [&b""[..], b"k", &[b'k'; 256]] {
        for value in [&b""[..], b"7", b"hello", b"hello!", &[b'y'; 5000]] {
            for (before, after) in
                attachments.into_iter().flat_map(|one| attachments.map(|other| (one, other)))
            {
                let list = Payload::Object(Object::List(List::new()));
                let mut entry = Entry::with_attachment(key, list, Extras::default(), before).renamed(key);
                entry.set_extras(extras);
                entry.assign(Payload::string(b"hello"), extras);
                entry.assign(Payload::string(value), extras);
                assert_eq!((entry.attachment(), entry.copy_as(b"copy").attachment()), (before, before));
                entry.set_attachment(after);
                assert_eq!((entry.key(), bytes(&entry), entry.extras()), (key, value.to_vec(), extras));
                assert_eq!(entry.attachment(), after);
                entry.set_attachment(Attachment::NONE);
                assert_eq!(entry.size(), Entry::new(key, Payload::string(value), extras).size());
            }
        }
    }
}
