//! The requests of the operator and of the application, and what the oracle learns from their replies.

use super::oracle::{Key, Write};
use super::{Cache, Operator, Outcome, Request};
use crate::Value;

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
        if is_acknowledged && self.has_log() {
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
        let gets: Vec<Request> = self
            .keys
            .iter()
            .map(|key| {
                (key.cache as u8, format!("{}GET {}", if is_document(key) { "JSON." } else { "" }, key.name))
            })
            .collect();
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

    /// Changes the sharding of the plain database.
    pub(super) fn reshard(&mut self) -> Outcome {
        let is_unsharded = self.order(0, "CONFIG GET sharded")?.to_string().contains(" 0 no");
        self.order(0, if is_unsharded { "CONFIG SET sharded yes" } else { "CONFIG SET sharded \"yes 0 no\"" })
            .map(drop)
    }

    /// Makes a region of all keys of a cache or of some, or dissolves it if there is one. `number` chooses.
    pub(super) fn change_region(&mut self, number: u8) -> Outcome {
        let cache = [Cache::Plain, Cache::OneCopy, Cache::Tombstones][usize::from(number % 3)];
        let (db, prefix) =
            (cache as u8, format!("{cache:?}:{}", if number.is_multiple_of(2) { "" } else { "1" }));
        if cache == Cache::Plain && self.order(0, "CONFIG GET sharded")?.to_string().contains(" 0 no") {
            return Ok(());
        }
        let exists = |this: &mut Self| -> Outcome<bool> {
            Ok(this.ask(&[(0, "CLUSTER REGION LIST".into())])?[0]
                .to_string()
                .contains(&format!("\"{prefix}\"")))
        };
        if !self.until("regions are listed", exists)? {
            return self.order(0, &format!("CLUSTER REGION ADD {db} {prefix}")).map(drop);
        }
        // An order without a reply may have been carried out.
        self.until("the region is dissolved", |this| {
            if exists(this)? {
                this.ask(&[(0, format!("CLUSTER REGION DEL {db} {prefix}"))]).map(drop)
            } else {
                Ok(())
            }
        })
    }

    /// Sends a request until it succeeds.
    pub(super) fn order(&mut self, db: u8, line: &str) -> Outcome<Value> {
        self.until(line, |this| Ok(this.ask(&[(db, line.into())])?.remove(0)))
    }

    /// Sends requests to any node, and fails if one does.
    pub(super) fn ask(&mut self, requests: &[Request]) -> Outcome<Vec<Value>> {
        let node = self.any();
        let replies = self.site.send(node, requests);
        match replies.iter().position(Value::is_error) {
            Some(at) => Err(format!("n{node} answers {} to {:?}", replies[at], requests[at])),
            None => Ok(replies),
        }
    }
}

/// Whether a key holds its number as a JSON document.
fn is_document(key: &Key) -> bool {
    key.cache != Cache::Tombstones && key.name.ends_with(['3', '8'])
}

fn request(key: &Key, write: Write) -> Request {
    let line = match write {
        Write::Set(value) if is_document(key) => format!("JSON.SET {} $ {value}", key.name),
        // No plan takes that long, but a wrong clock is further off.
        Write::Set(value) if key.name.ends_with(['1', '6']) => format!("SET {} {value} EX 3000", key.name),
        Write::Set(value) => format!("SET {} {value}", key.name),
        Write::Add(value) => format!("SET {} {value} NX", key.name),
        Write::Delete | Write::Flush => format!("DEL {}", key.name),
    };
    (key.cache as u8, line)
}
