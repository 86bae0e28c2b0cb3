//! The requests and answers by which a node lists the items of other nodes, a page at a time (`command/memcache/dump.rs`). Pure.
//!
//! The request is `stats page`, which only nodes may send. Its answer has the lines for the client, the next position, and `END`.

/// The word after `stats`.
pub(crate) const TOPIC: &[u8] = b"page";
const START: &str = "stats page ";

/// What a listing has for each item.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Lines {
    Metadump,
    Mgdump,
    Cachedump,
}

/// How far a listing has come.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(crate) struct Position {
    /// The partition at which it goes on. A number beyond the last partition means that it has ended.
    pub(crate) partition: usize,
    pub(crate) cursor: u64,
    /// How many more items it may list.
    pub(crate) left: usize,
}

/// The request for the next items.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Page {
    pub(crate) lines: Lines,
    pub(crate) from: Position,
}

impl Page {
    pub(crate) fn to_request(self) -> Vec<u8> {
        format!("{START}{} {}", self.lines as usize, self.from.to_line()).into_bytes()
    }

    /// `None` for any other `request`.
    pub(crate) fn of_request(request: &[u8]) -> Option<Page> {
        Page::read(request.strip_prefix(START.as_bytes())?.trim_ascii_end().split(|byte| *byte == b' '))
    }

    /// Reads the `words` after the topic.
    pub(crate) fn read<'w>(mut words: impl Iterator<Item = &'w [u8]>) -> Option<Page> {
        let lines =
            *[Lines::Metadump, Lines::Mgdump, Lines::Cachedump].get(number::<usize>(words.next())?)?;
        Some(Page { lines, from: Position::read(words)? })
    }
}

impl Position {
    pub(crate) fn to_line(self) -> String {
        format!("{} {} {}\r\n", self.partition, self.cursor, self.left)
    }

    /// The start of the next partition.
    pub(crate) fn next_partition(self) -> Position {
        Position { partition: self.partition + 1, cursor: 0, ..self }
    }

    fn read<'w>(mut words: impl Iterator<Item = &'w [u8]>) -> Option<Position> {
        Some(Position {
            partition: number(words.next())?,
            cursor: number(words.next())?,
            left: number(words.next())?,
        })
    }

    /// If `request` was for a page, removes the position from the end of its `answer`, whose `END` must be stripped
    /// already.
    pub(crate) fn take(request: &[u8], answer: &mut Vec<u8>) -> Option<Position> {
        let text = answer.strip_suffix(b"\r\n").filter(|_| Page::of_request(request).is_some())?;
        let start = memchr::memrchr(b'\n', text).map_or(0, |at| at + 1);
        let position = Position::read(text[start..].split(|byte| *byte == b' '))?;
        answer.truncate(start);
        Some(position)
    }
}

fn number<N: std::str::FromStr>(word: Option<&[u8]>) -> Option<N> {
    std::str::from_utf8(word?).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_answer_to_a_page_has_a_position() {
        let next = Position { partition: 256, cursor: 7, left: usize::MAX };
        let request = Page { lines: Lines::Mgdump, from: Position::default() }.to_request();
        for items in ["", "mg a\r\n", "key=a exp=-1\n"] {
            let mut answer = format!("{items}{}", next.to_line()).into_bytes();
            assert_eq!(Position::take(b"get a\r\n", &mut answer), None);
            assert_eq!((Position::take(&request, &mut answer), &*answer), (Some(next), items.as_bytes()));
        }
    }
}
