//! The lists of hash fields that a connection has named with HIMPORT PREPARE.

use super::Client;
use hashbrown::HashMap;
use shoal_protocol::resp::{Args, OwnedArgs};

/// What a fieldset takes besides its name and its fields.
const ENTRY_BYTES: usize = 160;

/// Distinct fields, in the order in which Redis lists them: by length, and then by their bytes.
pub(crate) struct Fieldset {
    fields: OwnedArgs,
    /// For each of them, the position of its value in a request.
    positions: Vec<usize>,
}

impl Fieldset {
    /// `None` if a field is repeated.
    pub(crate) fn of(fields: Args) -> Option<Fieldset> {
        let mut positions = Vec::from_iter(0..fields.len());
        positions.sort_unstable_by_key(|at| (fields[*at].len(), &fields[*at]));
        let are_distinct = positions.windows(2).all(|pair| fields[pair[0]] != fields[pair[1]]);
        are_distinct
            .then(|| Fieldset { fields: positions.iter().map(|at| &fields[*at]).collect(), positions })
    }

    /// Its fields, each followed by its value; `None` unless there is one of the `values` for each.
    pub(crate) fn with<'a>(&'a self, values: Args<'a>) -> Option<impl Iterator<Item = &'a [u8]>> {
        let pairs = self.fields.as_args().iter().zip(&self.positions);
        (values.len() == self.positions.len())
            .then(|| pairs.flat_map(move |(field, at)| [field, values.get(*at).unwrap_or_default()]))
    }

    pub(crate) fn bytes(&self) -> usize {
        self.fields.memory() + size_of_val(&self.positions[..])
    }
}

/// The fieldsets of a connection, by name.
#[derive(Default)]
pub(crate) struct Fieldsets {
    all: HashMap<Box<[u8]>, Fieldset>,
    bytes: usize,
}

impl Fieldsets {
    pub(crate) fn len(&self) -> usize {
        self.all.len()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn insert(&mut self, name: &[u8], fieldset: Fieldset) {
        self.remove(name);
        self.bytes += ENTRY_BYTES + name.len() + fieldset.bytes();
        self.all.insert(name.into(), fieldset);
    }

    /// Returns whether there was one.
    pub(crate) fn remove(&mut self, name: &[u8]) -> bool {
        self.all.remove(name).inspect(|old| self.bytes -= ENTRY_BYTES + name.len() + old.bytes()).is_some()
    }
}

/// The changes that a transaction has queued. They take effect at EXEC, but its later commands get their fields when they are queued.
#[derive(Default)]
pub(crate) struct Planned {
    /// Whether all earlier fieldsets are discarded.
    pub(crate) discards_all: bool,
    /// `None` for a name that is discarded.
    pub(crate) changed: HashMap<Box<[u8]>, Option<Fieldset>>,
}

impl Client {
    /// The fieldset that `name` refers to in the connection's next command, including the changes queued in MULTI.
    pub(crate) fn fieldset(&self, name: &[u8]) -> Option<&Fieldset> {
        let planned = self.multi.as_ref().and_then(|multi| multi.fieldsets.as_deref());
        match planned.map(|planned| (planned.changed.get(name), planned.discards_all)) {
            Some((Some(changed), _)) => changed.as_ref(),
            Some((None, true)) => None,
            _ => self.fieldsets.as_ref()?.all.get(name),
        }
    }
}
