//! Writes a file to a stream.

use super::{Version, opcode};
use crate::rdb::{CRC64, Writer};
use crc::{Digest, Table};
use std::io::{self, Write};

/// Writes a file. The stream should be buffered.
pub struct FileWriter<W> {
    out: W,
    /// The checksum of what has been written, if the file gets one.
    digest: Option<Digest<'static, u64, Table<16>>>,
}

impl<W: Write> FileWriter<W> {
    /// Writes the header.
    pub fn begin(out: W, version: Version, checksum: bool) -> io::Result<FileWriter<W>> {
        let mut writer = FileWriter { out, digest: checksum.then(|| CRC64.digest()) };
        let Version(number) = version;
        let header =
            if version.is_valkey() { format!("VALKEY{number:03}") } else { format!("REDIS{number:04}") };
        writer.write(header.as_bytes())?;
        Ok(writer)
    }

    /// Writes a named field.
    pub fn aux(&mut self, name: &[u8], value: &[u8]) -> io::Result<()> {
        self.item(opcode::AUX, |writer| {
            writer.string(name);
            writer.string(value);
        })
    }

    /// Writes the source of a function library.
    pub fn library(&mut self, source: &[u8]) -> io::Result<()> {
        self.item(opcode::LIBRARY, |writer| writer.string(source))
    }

    /// Writes [records](super::Record) of keys, after the [number of their database](super::select).
    pub fn keys(&mut self, records: &[u8]) -> io::Result<()> {
        self.write(records)
    }

    /// The stream.
    pub fn stream(&mut self) -> &mut W {
        &mut self.out
    }

    /// Writes the end of the file, flushes the stream and returns it.
    pub fn finish(mut self) -> io::Result<W> {
        self.write(&[opcode::END])?;
        self.out.write_all(&self.digest.map_or(0, |digest| digest.finalize()).to_le_bytes())?;
        self.out.flush()?;
        Ok(self.out)
    }

    fn item(&mut self, opcode: u8, operands: impl FnOnce(&mut Writer<'_>)) -> io::Result<()> {
        let mut item = vec![opcode];
        operands(&mut Writer::new(&mut item, false));
        self.write(&item)
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.digest.iter_mut().for_each(|digest| digest.update(bytes));
        self.out.write_all(bytes)
    }
}
