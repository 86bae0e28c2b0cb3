//! Splits a memcached `get` of many keys whose items lie on several nodes, and merges the answers.
//!
//! Items are returned in the order of their keys. Some clients rely on that: they recognise a miss by the
//! item that comes next.

use crate::engine::place::forwarded::{Part, Target};
use shoal_protocol::memcache::Fault;
use shoal_protocol::resp::OwnedArgs;
use smallvec::SmallVec;

pub(super) const END: &[u8] = b"END\r\n";

/// Splits a part with a `get`, `gets`, `gat` or `gats` into one part per key.
pub(super) fn split_by_key(part: &Part, partition_of: impl Fn(&[u8]) -> u8) -> Vec<Part> {
    let args = part.requests[0].as_args();
    let words = words(&args[0]);
    let (head, keys) = words.split_at(words.len() - part.places.len());
    let of_key = |(key, place): (&&[u8], &usize)| {
        let line = [&head.join(&b' ')[..], b" ", key, b"\r\n"].concat();
        let requests = SmallVec::from([OwnedArgs::from_iter([&line[..]])]);
        Part { target: Target::Partition(partition_of(key)), requests, places: vec![*place], ..*part }
    };
    keys.iter().zip(&part.places).map(of_key).collect()
}

/// A node's answer to a part.
enum Answer<'a> {
    /// The items that it has found.
    Items(&'a [u8]),
    /// An error that counts as a miss among several keys.
    Miss,
    /// An error for the whole request.
    Error,
}

impl Answer<'_> {
    fn of(answer: &[u8]) -> Answer<'_> {
        match answer.strip_suffix(END) {
            Some(items) => Answer::Items(items),
            // A key that is not a string is a miss, as if one node served all keys.
            None if *answer == *Fault::WrongType.line() => Answer::Miss,
            // A key that warm mode cannot fetch is a miss too.
            None if answer.starts_with(b"SERVER_ERROR upstream: ") => Answer::Miss,
            None => Answer::Error,
        }
    }
}

/// Merges the answers to all parts in the order of their keys, or returns the first error.
pub(super) fn merge(parts: &[Part], answers: &[Vec<u8>]) -> Vec<u8> {
    let mut found: Vec<(usize, &[u8])> = Vec::new();
    for (part, answer) in parts.iter().zip(answers) {
        let mut rest = match Answer::of(answer) {
            Answer::Items(items) => items,
            Answer::Miss => continue,
            Answer::Error => return answer.clone(),
        };
        let args = part.requests[0].as_args();
        let words = words(&args[0]);
        let mut keys = words[words.len() - part.places.len()..].iter().zip(&part.places);
        while let Some((key, item, behind)) = first(rest) {
            let place = keys.find(|(asked, _)| **asked == key).map_or(usize::MAX, |(_, place)| *place);
            found.push((place, item));
            rest = behind;
        }
    }
    found.sort_by_key(|(place, _)| *place);
    let mut all = Vec::with_capacity(answers.iter().map(Vec::len).sum());
    found.iter().for_each(|(_, item)| all.extend_from_slice(item));
    all.extend_from_slice(END);
    all
}

/// Splits off the first item, `VALUE key flags bytes ...`: returns its key, the item and the rest.
fn first(items: &[u8]) -> Option<(&[u8], &[u8], &[u8])> {
    let line = memchr::memchr(b'\n', items)? + 1;
    let words = words(&items[..line]);
    let bytes: usize = std::str::from_utf8(words.get(3)?).ok()?.parse().ok()?;
    let (item, behind) = items.split_at_checked(line.checked_add(bytes)?.checked_add(2)?)?;
    Some((words[1], item, behind))
}

/// The words of a line. Only spaces separate them: a key may contain tabs and the like.
fn words(line: &[u8]) -> Vec<&[u8]> {
    let line = line.strip_suffix(b"\n").unwrap_or(line);
    let line = line.strip_suffix(b"\r").unwrap_or(line);
    line.split(|byte| *byte == b' ').filter(|word| !word.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::place::forwarded::Form;
    use crate::state::keyspace::partition::partition_of;

    fn part(line: &str, places: &[usize]) -> Part {
        Part {
            target: Target::Partition(0),
            requests: SmallVec::from([OwnedArgs::from_iter([line.as_bytes()])]),
            form: Form::Memcached,
            is_repeatable: true,
            is_recorded: false,
            places: places.to_vec(),
        }
    }

    fn merged(parts: &[Part], answers: &[&str]) -> String {
        let answers: Vec<Vec<u8>> = answers.iter().map(|answer| answer.as_bytes().to_vec()).collect();
        String::from_utf8(merge(parts, &answers)).expect("text")
    }

    /// Cache::Memcached::Fast ignores items that arrive out of order, as if it had not asked for them.
    #[test]
    fn items_come_in_the_order_of_their_keys() {
        let parts = [part("get a c b a\r\n", &[0, 2, 4, 5]), part("get x y\r\n", &[1, 3])];
        let one = "VALUE a 0 1\r\n1\r\nVALUE b 7 6 99\r\nEND\r\n!\r\nVALUE a 0 1\r\n1\r\nEND\r\n";
        let other = "VALUE y 0 0\r\n\r\nEND\r\n";
        let all = "VALUE a 0 1\r\n1\r\nVALUE y 0 0\r\n\r\nVALUE b 7 6 99\r\nEND\r\n!\r\nVALUE a 0 1\r\n1\r\nEND\r\n";
        assert_eq!(merged(&parts, &[one, other]), all);
        assert_eq!(merged(&parts, &["END\r\n", "END\r\n"]), "END\r\n");
        let no_string = String::from_utf8(Fault::WrongType.line().to_vec()).expect("text");
        assert_eq!(merged(&parts, &[&no_string, other]), "VALUE y 0 0\r\n\r\nEND\r\n");
        assert_eq!(merged(&parts, &["SERVER_ERROR upstream: no\r\n", other]), "VALUE y 0 0\r\n\r\nEND\r\n");
        assert_eq!(merged(&parts, &["END\r\n", "SERVER_ERROR no\r\n"]), "SERVER_ERROR no\r\n");
    }

    #[test]
    fn only_spaces_separate_keys() {
        let parts = [part("get a\tb c\r\n", &[0, 2]), part("get x\r\n", &[1])];
        let one = "VALUE a\tb 0 2\r\n12\r\nEND\r\n";
        let other = "VALUE x 0 0\r\n\r\nEND\r\n";
        let all = "VALUE a\tb 0 2\r\n12\r\nVALUE x 0 0\r\n\r\nEND\r\n";
        assert_eq!(merged(&parts, &[one, other]), all);
        assert_eq!(split_by_key(&parts[0], partition_of)[0].requests[0].as_args()[0], *b"get a\tb\r\n");
    }

    #[test]
    fn a_get_is_taken_apart_key_by_key() {
        let parts = split_by_key(&part("gat 60  a b\r\n", &[3, 5]), partition_of);
        let lines: Vec<Vec<u8>> = parts.iter().map(|part| part.requests[0].as_args()[0].to_vec()).collect();
        assert_eq!(lines, [b"gat 60 a\r\n", b"gat 60 b\r\n"]);
        assert!(
            parts
                .iter()
                .zip([3, 5])
                .all(|(part, place)| part.places == [place] && part.form == Form::Memcached)
        );
        assert!(parts[0].target == Target::Partition(partition_of(b"a")));
    }
}
