//! The requests of the operator and of the application, and what the oracle learns from their replies.

use super::oracle::{Key, Write};
use super::{Cache, Operator, Outcome, Request};
use crate::Value;

/// The database in which keys wait while the sharding of theirs changes.
const PARKING: u8 = 9;
/// How many wrong keys a failure lists.
const SHOWN: usize = 4;

impl Operator<'_> {
    /// Sets one in `among` keys.
    pub(super) fn set_some(&mut self, among: u64) -> Outcome {
        let mut writes = Vec::new();
        for at in 0..self.keys.len() {
            if self.dice.below(among) == 0 {
                writes.push((at, self.next_write(at)));
            }
        }
        self.write(writes)
    }

    pub(super) fn delete_some(&mut self) -> Outcome {
        let chosen = (0..self.keys.len()).filter(|_| self.dice.below(4) == 0);
        let writes = chosen.map(|at| (at, Write::Delete)).collect();
        self.write(writes)
    }

    /// Writes a key, if the plan has a busy client. That keeps to a quarter of the keys, lest it cover up a loss.
    pub(super) fn keep_busy(&mut self) -> Outcome {
        if !self.plan.is_busy {
            return Ok(());
        }
        let at = 4 * self.dice.below(self.keys.len().div_ceil(4) as u64) as usize;
        let write = if self.dice.below(4) == 0 { Write::Delete } else { self.next_write(at) };
        self.write(vec![(at, write)])
    }

    fn next_write(&mut self, at: usize) -> Write {
        self.value += 1;
        let adds = self.keys[at].cache == Cache::Tombstones && self.dice.below(3) == 0;
        if adds { Write::Add(self.value) } else { Write::Set(self.value) }
    }

    /// Sends writes of different keys until all are acknowledged.
    fn write(&mut self, mut left: Vec<(usize, Write)>) -> Outcome {
        self.until("writes are acknowledged", |this| {
            let requests: Vec<Request> =
                left.iter().map(|(at, write)| request(&this.keys[*at], *write)).collect();
            let (node, mut outcome) = (this.any(), Ok(()));
            let replies = this.site.send(node, &requests);
            for ((at, write), reply) in std::mem::take(&mut left).into_iter().zip(replies) {
                this.note_write(at, write, !reply.is_error());
                if reply.is_error() {
                    outcome = Err(format!("n{node} answers {reply} for {}", this.keys[at].name));
                    left.push((at, write));
                }
            }
            outcome
        })
    }

    fn note_write(&mut self, at: usize, write: Write, is_acknowledged: bool) {
        self.keys[at].write(write, is_acknowledged);
        if is_acknowledged && self.plan.persistence.has_log() {
            self.keys[at].save();
        }
    }

    pub(super) fn flush(&mut self) -> Outcome {
        self.order(0, "FLUSHALL")?;
        (0..self.keys.len()).for_each(|at| self.note_write(at, Write::Flush, true));
        Ok(())
    }

    /// Reads all keys, and compares them with the oracle.
    pub(super) fn check(&mut self) -> Outcome {
        let gets: Vec<Request> =
            self.keys.iter().map(|key| (key.cache as u8, format!("GET {}", key.name))).collect();
        let replies = self.until("all keys are served", |this| this.ask(&gets))?;
        let mut wrong = Vec::new();
        for (key, reply) in self.keys.iter_mut().zip(replies) {
            let found = reply.text().map(|text| String::from_utf8_lossy(text).parse()).transpose();
            let found = found.map_err(|_| format!("{} is {reply}, which nobody wrote", key.name));
            wrong.extend(found.and_then(|found| key.read(found)).err().map(|why| (key.cache, why)));
        }
        let describe = |cache: Cache| {
            let own: Vec<&str> =
                wrong.iter().filter(|(of, _)| *of == cache).map(|(_, why)| &why[..]).collect();
            let shown = own[..own.len().min(SHOWN)].join("; ");
            (!own.is_empty()).then(|| format!("\n  {} in {cache:?}: {shown}", own.len()))
        };
        let lines: String = Cache::ALL.into_iter().filter_map(describe).collect();
        if wrong.is_empty() { Ok(()) } else { Err(format!("{} keys are wrong{lines}", wrong.len())) }
    }

    /// Changes the sharding of the plain database by the recipe of the manual.
    pub(super) fn reshard(&mut self) -> Outcome {
        self.has_resharded = true;
        let setting = self.order(0, "CONFIG GET sharded")?.to_string();
        let stages = if setting.contains(" 0 no") {
            ["yes 0 no", "yes", "yes"]
        } else {
            ["yes 9 no", "yes 0 no 9 no", "yes 0 no"]
        };
        for (stage, from) in stages.into_iter().zip([Some(0), Some(PARKING), None]) {
            self.order(0, &format!("CONFIG SET sharded \"{stage}\""))?;
            let Some(from) = from else { break };
            // A swap without a reply may have happened, and a second one would undo it.
            self.until(
                "the databases are swapped",
                |this| match this.ask(&[(from, "DBSIZE".into())])?[..] {
                    [Value::Int(0)] => Ok(()),
                    _ => this.ask(&[(0, format!("SWAPDB 0 {PARKING}"))]).map(drop),
                },
            )?;
        }
        Ok(())
    }

    /// Moves keys back that a snapshot from the middle of a change of sharding has left parked.
    pub(super) fn unpark(&mut self) -> Outcome {
        if !self.has_resharded
            || self.plan.persistence.has_log()
            || self.order(PARKING, "DBSIZE")? == Value::Int(0)
        {
            return Ok(());
        }
        self.site.note("keys are parked");
        let plain = self.keys.iter().filter(|key| key.cache == Cache::Plain);
        let moves: Vec<Request> = plain.map(|key| (PARKING, format!("MOVE {} 0", key.name))).collect();
        self.until("parked keys are moved", |this| this.ask(&moves))?;
        match self.order(PARKING, "DBSIZE")? {
            Value::Int(0) => Ok(()),
            left => Err(format!("keys are both parked and in their database: {left}")),
        }
    }

    /// Sends a request until it succeeds.
    fn order(&mut self, db: u8, line: &str) -> Outcome<Value> {
        self.until(line, |this| Ok(this.ask(&[(db, line.into())])?.remove(0)))
    }

    /// Sends requests to any node, and fails if one does.
    fn ask(&mut self, requests: &[Request]) -> Outcome<Vec<Value>> {
        let node = self.any();
        let replies = self.site.send(node, requests);
        match replies.iter().position(Value::is_error) {
            Some(at) => Err(format!("n{node} answers {} to {:?}", replies[at], requests[at])),
            None => Ok(replies),
        }
    }
}

fn request(key: &Key, write: Write) -> Request {
    let line = match write {
        Write::Set(value) => format!("SET {} {value}", key.name),
        Write::Add(value) => format!("SET {} {value} NX", key.name),
        Write::Delete | Write::Flush => format!("DEL {}", key.name),
    };
    (key.cache as u8, line)
}
