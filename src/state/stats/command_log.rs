//! The latest commands that took long, or had a large request or reply (SLOWLOG, COMMANDLOG).

use crate::config::{Config, id};
use crate::memory;
use parking_lot::Mutex;
use shoal_protocol::resp::Args;
use std::collections::VecDeque;

/// A command in the log.
#[derive(Clone, Debug)]
pub(crate) struct Logged {
    /// Unique in its log, and increasing.
    pub(crate) id: u64,
    /// Unix time in seconds.
    pub(crate) at: i64,
    /// Why it was logged: its duration in us or its size in bytes.
    pub(crate) cost: u64,
    /// Its arguments, truncated.
    pub(crate) args: Vec<Vec<u8>>,
    /// The client's address.
    pub(crate) addr: String,
    /// The client's name.
    pub(crate) name: Vec<u8>,
}

impl Logged {
    /// A longer name is cut off, as each entry has a copy of it.
    pub(crate) const MAX_NAME_BYTES: usize = 16 << 10;
}

/// A log of limited length, latest entry first.
#[derive(Default)]
pub(crate) struct CommandLog {
    entries: Mutex<(VecDeque<Logged>, u64)>,
}

impl CommandLog {
    /// Adds an entry, assigns its id, and drops the oldest entries beyond `max`.
    pub(crate) fn add(&self, mut entry: Logged, max: usize) {
        if max == 0 {
            return self.reset();
        }
        let (entries, next) = &mut *self.entries.lock();
        entry.id = *next;
        *next += 1;
        // A log that may be very long must not take the reserve.
        let growth =
            if entries.len() == entries.capacity() { 2 * entries.len() * size_of::<Logged>() } else { 0 };
        if memory::is_short() || !memory::has_room(growth) {
            entries.pop_back();
        }
        entries.push_front(entry);
        entries.truncate(max);
    }

    /// The latest `count` entries.
    #[cfg(test)]
    pub(crate) fn latest(&self, count: usize) -> Vec<Logged> {
        self.entries.lock().0.iter().take(count).cloned().collect()
    }

    /// Shows the entries to `read` without copying them.
    pub(crate) fn with_entries(&self, read: impl FnOnce(&VecDeque<Logged>)) {
        read(&self.entries.lock().0);
    }

    /// The number of entries.
    pub(crate) fn len(&self) -> usize {
        self.entries.lock().0.len()
    }

    /// Whether the log is empty.
    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Removes all entries.
    pub(crate) fn reset(&self) {
        self.entries.lock().0.clear();
    }
}

/// Truncates arguments for a log; `hidden` says which are secrets.
pub(crate) fn shorten(config: &Config, args: Args, hidden: impl Fn(usize) -> bool) -> Vec<Vec<u8>> {
    let max_args = config.size(id::SLOWLOG_ENTRY_MAX_ARGC);
    let max_len = config.size(id::SLOWLOG_ENTRY_MAX_STRING_LEN);
    // The last argument says how many more there were.
    let kept = if args.len() > max_args { max_args - 1 } else { args.len() };
    let shorten = |(at, arg): (usize, &[u8])| match arg.len() {
        _ if hidden(at) => b"(redacted)".to_vec(),
        len if len > max_len => {
            let more = format!("... ({} more bytes)", len - max_len);
            [&arg[..max_len], more.as_bytes()].concat()
        }
        _ => arg.to_vec(),
    };
    let mut short: Vec<Vec<u8>> = args.iter().enumerate().take(kept).map(shorten).collect();
    if args.len() > kept {
        short.push(format!("... ({} more arguments)", args.len() - kept).into_bytes());
    }
    short
}

#[cfg(test)]
mod tests {
    use super::*;
    use shoal_protocol::resp::OwnedArgs;

    #[test]
    fn arguments_are_shortened_as_redis_does() {
        let many: OwnedArgs = (0..33).map(|n: u32| n.to_string()).collect();
        let short = shorten(&Config::default(), many.as_args(), |_| false);
        assert_eq!((short.len(), &short[31][..]), (32, &b"... (2 more arguments)"[..]));
        let long: OwnedArgs = ["a".repeat(128), "b".repeat(130)].into_iter().collect();
        let short = shorten(&Config::default(), long.as_args(), |_| false);
        assert_eq!(short[0].len(), 128);
        assert!(short[1].ends_with(b"bb... (2 more bytes)"));
        assert_eq!(shorten(&Config::default(), long.as_args(), |at| at == 1)[1], b"(redacted)");
    }

    #[test]
    fn the_oldest_go_and_ids_go_on() {
        let log = CommandLog::default();
        let entry =
            |at| Logged { id: 0, at, cost: 0, args: Vec::new(), addr: String::new(), name: Vec::new() };
        (0..5).for_each(|at| log.add(entry(at), 3));
        assert_eq!(log.latest(9).iter().map(|entry| entry.id).collect::<Vec<_>>(), [4, 3, 2]);
        log.reset();
        log.add(entry(9), 3);
        assert_eq!(log.latest(1)[0].id, 5);
        log.add(entry(9), 0);
        assert!(log.is_empty());
        log.add(entry(9), 3);
        assert_eq!(log.latest(1)[0].id, 6, "what is not kept takes no id");
    }
}
