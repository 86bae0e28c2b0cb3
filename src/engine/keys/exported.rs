//! Says how a server that follows the cluster gets the result of a command (`state/replication/exported.rs`).
//!
//! Such a server has its own clock, never takes a key for expired, and may know no more than Redis 7.0.

use super::{Keys, object};
use crate::engine::parse::is;
use crate::engine::table::command::Command;
use crate::engine::table::facts::{Edit, ForFollowers};
use crate::state::replication::exported::{Audience, Exported};
use crate::store::extra::Extra;
use crate::store::types::hash::Hash;
use shoal_protocol::resp::{Args, parse_u64};

impl Keys<'_> {
    /// Whether changes of `key` go to followers.
    #[inline]
    pub(crate) fn is_followed(&self, key: &[u8]) -> bool {
        self.state.exports.taps.is_on()
            && self.held_at(key).is_some_and(|(at, _)| self.held[at].1.is_followed())
    }

    /// Has the followers in `audience` run a command on `key`.
    pub(crate) fn export<A: AsRef<[u8]>>(
        &mut self,
        key: &[u8],
        audience: Audience,
        args: impl IntoIterator<Item = A>,
    ) {
        if let Some((at, _)) = self.held_at(key) {
            self.held[at].1.export(audience, self.db, args);
        }
    }

    /// Decides what followers get for a command that is about to be replicated in the held partition `at`. Returns
    /// false if it does not suit them. Replicas and followers must then be sent the new state of its keys instead.
    #[inline(never)]
    pub(super) fn export_command(&mut self, at: usize, command: &Command, args: Args) -> bool {
        if !self.held[at].1.replication.as_ref().is_some_and(|own| own.is_followed() && own.has_changed()) {
            return true;
        }
        let audience = match (command.for_followers, command.edit) {
            // The command may have taken a key for missing that is still there.
            _ if self.state.keeps_expired() => return false,
            (ForFollowers::ByEdit, Edit::Any) => return false,
            (ForFollowers::ByEdit | ForFollowers::AsItIs, _) => Audience::All,
            (ForFollowers::Holding(extra), _) => Audience::With(extra),
            // A follower without modules lacks the source, and would keep the target's old value.
            (ForFollowers::Rename, _) => match self.peek(&args[2]) {
                Some(entry) if Extra::ModuleValues.is_in(entry) => {
                    self.export(&args[2], Audience::Without(Extra::ModuleValues), [b"UNLINK", &args[2]]);
                    Audience::With(Extra::ModuleValues)
                }
                _ => Audience::All,
            },
            (ForFollowers::Told, _) => Audience::Nobody,
            (ForFollowers::Lifetime, _) => self.export_lifetime(&args[1]),
            (ForFollowers::Field, _) => self.export_fields(&args[1], [&args[2]].into_iter()),
            (ForFollowers::Fields { step }, _) => match listed_fields(args, step) {
                Some(names) => self.export_fields(&args[1], names),
                None => return false,
            },
        };
        if let Some(own) = &mut self.held[at].1.replication {
            Exported::Next(audience).write(own.effects());
        }
        true
    }

    fn export_lifetime(&mut self, key: &[u8]) -> Audience {
        let mut digits = itoa::Buffer::new();
        let args: &[&[u8]] = match self.peek(key).map(|entry| entry.expires_at()) {
            None => &[b"UNLINK", key],
            Some(None) => &[b"PERSIST", key],
            Some(Some(at_ms)) => &[b"PEXPIREAT", key, digits.format(at_ms).as_bytes()],
        };
        self.export(key, Audience::All, args);
        Audience::Nobody
    }

    /// Sends these fields of the hash at `key` as they are now.
    fn export_fields<'n>(&mut self, key: &'n [u8], names: impl Iterator<Item = &'n [u8]>) -> Audience {
        let Some(entry) = self.peek(key) else { return self.export_lifetime(key) };
        let Ok(hash) = object::<Hash>(entry) else { return Audience::Nobody };
        let (mut present, mut gone) = (Vec::new(), Vec::new());
        for name in names {
            match hash.get(name) {
                Some(value) => present.push((name, value.to_vec(), hash.expiry(name).flatten())),
                None => gone.push(name),
            }
        }
        for alike in present.chunk_by(|one, next| one.2 == next.2) {
            let pairs = alike.iter().flat_map(|(name, value, _)| [*name, value]);
            self.export(key, Audience::All, [b"HSET", key].into_iter().chain(pairs));
            if let Some(at_ms) = alike[0].2 {
                let (at_ms, count) = (at_ms.to_string(), alike.len().to_string());
                let head = [b"HPEXPIREAT", key, at_ms.as_bytes(), b"FIELDS", count.as_bytes()];
                let names = alike.iter().map(|(name, ..)| *name);
                self.export(key, Audience::With(Extra::FieldLifetimes), head.into_iter().chain(names));
            }
        }
        // HDEL comes last. Otherwise it might empty the follower's hash, which would be removed and lose its lifetime.
        if !gone.is_empty() {
            self.export(key, Audience::All, [b"HDEL", key].into_iter().chain(gone));
        }
        Audience::Nobody
    }
}

/// The names after `FIELDS count`, which are `step` arguments apart.
fn listed_fields(args: Args<'_>, step: usize) -> Option<impl Iterator<Item = &[u8]>> {
    let mut rest = args.iter().skip(2).skip_while(|word| !is(word, "fields"));
    let count = usize::try_from(parse_u64(rest.nth(1)?)?).ok()?;
    Some(rest.step_by(step).take(count))
}
