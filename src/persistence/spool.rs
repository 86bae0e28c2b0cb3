//! A queue of bytes that wait to be sent or applied: the first few megabytes in memory, the rest in files without a name.

use crate::memory::{self, For};
use crate::os::{self, FileExt};
use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;

/// How much a spool holds before it uses files.
const MEMORY_BYTES: u64 = 4 << 20;
/// It uses them sooner once the buffers of the process take one part in this many of the free memory: each follower has a spool.
const ROOM_DIVISOR: usize = 8;
/// The size from which another part begins, in memory and on disk. A part is freed once all of it has been taken.
const MEMORY_PART_BYTES: usize = 64 << 10;
const FILE_PART_BYTES: u64 = 256 << 20;

enum Part {
    Memory(Vec<u8>),
    File(File, u64),
}

impl Part {
    fn len(&self) -> u64 {
        match self {
            Part::Memory(bytes) => bytes.len() as u64,
            Part::File(_, len) => *len,
        }
    }

    /// Fills as much of `buf` as there is from offset `at` on.
    fn read(&self, at: u64, buf: &mut [u8]) -> io::Result<usize> {
        let len = (self.len() - at).min(buf.len() as u64) as usize;
        match self {
            Part::Memory(bytes) => buf[..len].copy_from_slice(&bytes[at as usize..][..len]),
            Part::File(file, _) => file.read_exact_at(&mut buf[..len], at)?,
        }
        Ok(len)
    }
}

/// The queue. Reading takes bytes out of it.
#[derive(Default)]
pub(crate) struct Spool {
    /// Invariant: none is empty.
    parts: VecDeque<Part>,
    /// How much of the first part has been taken.
    taken: u64,
    len: u64,
}

impl Spool {
    /// The number of bytes in it.
    pub(crate) fn len(&self) -> u64 {
        self.len
    }

    /// Appends `bytes`, or nothing if it fails. Files are made in `dir`, or else where temporary files go.
    pub(crate) fn push(&mut self, bytes: &[u8], dir: &Path) -> io::Result<()> {
        if self.push_to_memory(bytes) { Ok(()) } else { self.push_to_file(bytes, dir) }
    }

    /// Appends `bytes` if they belong in memory; returns whether they do.
    pub(super) fn push_to_memory(&mut self, bytes: &[u8]) -> bool {
        let more = bytes.len() as u64;
        let is_roomy = memory::bytes_aside() < memory::room(For::Data) / ROOM_DIVISOR;
        let fits = self.len + more <= if is_roomy { MEMORY_BYTES } else { MEMORY_PART_BYTES as u64 };
        match self.parts.back_mut() {
            _ if more == 0 => {}
            _ if !fits => return false,
            Some(Part::File(_, len)) if *len < FILE_PART_BYTES => return false,
            Some(Part::Memory(last)) if last.len() < MEMORY_PART_BYTES => last.extend_from_slice(bytes),
            _ => self.parts.push_back(Part::Memory(bytes.to_vec())),
        }
        self.len += more;
        true
    }

    /// Appends `bytes` that do not belong in memory, or nothing if it fails.
    pub(super) fn push_to_file(&mut self, bytes: &[u8], dir: &Path) -> io::Result<()> {
        let more = bytes.len() as u64;
        match self.parts.back_mut() {
            Some(Part::File(file, len)) if *len < FILE_PART_BYTES => {
                file.write_all_at(bytes, *len)?;
                *len += more;
            }
            _ => {
                let file = unnamed(dir).or_else(|error| unnamed(&std::env::temp_dir()).map_err(|_| error))?;
                file.write_all_at(bytes, 0)?;
                self.parts.push_back(Part::File(file, more));
            }
        }
        self.len += more;
        Ok(())
    }

    /// Reads the bytes without taking them.
    pub(crate) fn peek(&self) -> impl Read {
        Peek { spool: self, part: 0, at: self.taken }
    }
}

impl Read for Spool {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let Some(first) = self.parts.front() else { return Ok(0) };
        debug_assert!(self.taken < first.len(), "an empty part would look like the end");
        let len = first.read(self.taken, buf)?;
        (self.taken, self.len) = (self.taken + len as u64, self.len - len as u64);
        if self.taken == first.len() {
            self.parts.pop_front();
            self.taken = 0;
        }
        Ok(len)
    }
}

struct Peek<'s> {
    spool: &'s Spool,
    part: usize,
    at: u64,
}

impl Read for Peek<'_> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let Some(part) = self.spool.parts.get(self.part) else { return Ok(0) };
        let len = part.read(self.at, buf)?;
        self.at += len as u64;
        if self.at == part.len() {
            (self.part, self.at) = (self.part + 1, 0);
        }
        Ok(len)
    }
}

/// A file in `dir` that disappears when it is closed.
pub(crate) fn unnamed(dir: &Path) -> io::Result<File> {
    let path = dir.join(format!("shoal-spool-{:016x}.tmp", fastrand::u64(..)));
    let file = os::private_file().read(true).write(true).create_new(true).open(&path)?;
    fs::remove_file(path)?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_come_out_in_order_and_take_little_memory() {
        let (dir, mut random) = (tempfile::tempdir().unwrap(), fastrand::Rng::with_seed(3));
        let (mut spool, mut pushed, mut taken) = (Spool::default(), Vec::new(), Vec::new());
        for round in 0..200 {
            let bytes = vec![round as u8; random.usize(..200_000)];
            spool.push(&bytes, dir.path()).unwrap();
            pushed.extend(bytes);
            (&mut spool).take(random.u64(..50_000)).read_to_end(&mut taken).unwrap();
        }
        let memory: u64 =
            spool.parts.iter().filter(|part| matches!(part, Part::Memory(_))).map(Part::len).sum();
        assert!(spool.len() > 2 * MEMORY_BYTES && memory <= MEMORY_BYTES);
        assert_eq!(dir.path().read_dir().unwrap().count(), 0);
        let mut peeked = taken.clone();
        spool.peek().read_to_end(&mut peeked).unwrap();
        spool.read_to_end(&mut taken).unwrap();
        assert!(taken == pushed && peeked == pushed && spool.len() == 0);
    }
}
