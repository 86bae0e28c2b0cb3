//! Writes scripts as a replication stream: with SELECT, and with MULTI and EXEC around what belongs together.

use super::script::{Line, Script};
use super::whole::Owed;
use crate::state::export::write_command;
use crate::state::replication::exported::Whole;

#[derive(Default)]
pub(super) struct Stream {
    /// What has been written and not yet taken.
    pub(super) bytes: Vec<u8>,
    pub(super) owed: Owed,
    /// Whether a flush has been written since the indexes were last looked at.
    pub(super) has_flushed: bool,
    selected: Option<usize>,
}

impl Stream {
    /// Writes the `scripts` of one request, each with its partition. The feed has all writes up to `as_of_ns`.
    pub(super) fn write(&mut self, scripts: &[(u8, Script)], as_of_ns: u64) -> Result<(), String> {
        if scripts.iter().any(|(_, script)| script.refiles) {
            return Ok(());
        }
        let (start, mut commands) = (self.bytes.len(), 0);
        for (partition, script) in scripts {
            for line in &script.lines {
                match line {
                    Line::Command(db, place) if let Some(db) = self.owed.database(*partition, *db) => {
                        self.select(db);
                        self.bytes.extend_from_slice(&script.bytes[place.clone()]);
                    }
                    Line::Whole(change, among)
                        if self.owed.note(*partition, *change, *among, as_of_ns)? =>
                    {
                        self.write_whole(*change)
                    }
                    _ => continue,
                }
                commands += 1;
            }
        }
        if commands > 1 {
            self.bytes.splice(start..start, *b"*1\r\n$5\r\nMULTI\r\n");
            write_command(&mut self.bytes, &["EXEC"]);
        }
        Ok(())
    }

    fn write_whole(&mut self, change: Whole) {
        self.has_flushed |= !matches!(change, Whole::Swap(..));
        match change {
            Whole::Clear(db) => {
                self.select(db);
                write_command(&mut self.bytes, &["FLUSHDB", "ASYNC"]);
            }
            Whole::ClearAll => write_command(&mut self.bytes, &["FLUSHALL", "ASYNC"]),
            Whole::Swap(a, b) => write_command(&mut self.bytes, &["SWAPDB", &a.to_string(), &b.to_string()]),
        }
    }

    pub(super) fn select(&mut self, db: usize) {
        if self.selected.replace(db) != Some(db) {
            write_command(&mut self.bytes, &["SELECT", itoa::Buffer::new().format(db)]);
        }
    }
}
