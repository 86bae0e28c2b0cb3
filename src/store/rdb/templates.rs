//! The template hashes of Redis 8.10, whose names are stored apart from their values. They are read as ordinary hashes.
//!
//! ```text
//! names = 0 | a listpack of them, or: 1 | their number | a string for each
//! small = names | a listpack: an id that means nothing here, then the values
//! large = names | a string for each value
//! ```
//!
//! A file has each list of names once, and its keys name that by an id. [`Templates`] gives them the form of a dump, so that a key can be
//! decoded without its file.

use super::{ELEMENT_BYTES, Reader, Writer, add_field, kind, read_listpack, read_packable};
use crate::types::Limits;
use crate::types::hash::Hash;
use crate::types::listpack::Listpack;
use hashbrown::HashMap;

/// The forms of the names.
const PACKED_NAMES: u64 = 0;
const LISTED_NAMES: u64 = 1;

/// Reads a hash of this `kind`, which has its names.
pub(super) fn read(kind: u8, reader: &mut Reader<'_>, limits: &Limits) -> Option<Hash> {
    let (names, mut hash) = (read_names(reader)?, Hash::new());
    hash.expect_fields(names.len(), limits.hash);
    if kind == kind::TEMPLATE {
        for name in &names {
            add_field(&mut hash, name, &read_packable(reader)?, None, limits)?;
        }
    } else {
        let values = read_listpack(reader).filter(|values| values.len() == 1 + names.len())?;
        values.get(0)?.int()?;
        for (name, value) in names.iter().zip(values.iter().skip(1)) {
            add_field(&mut hash, name, value.as_bytes(&mut itoa::Buffer::new()), None, limits)?;
        }
    }
    (!hash.is_empty()).then_some(hash)
}

fn read_names(reader: &mut Reader<'_>) -> Option<Vec<Vec<u8>>> {
    match reader.length()? {
        PACKED_NAMES => Some(read_listpack(reader)?.iter().map(|name| name.to_vec()).collect()),
        LISTED_NAMES => (0..reader.length()?)
            .map(|_| reader.afford(ELEMENT_BYTES, 0).and_then(|()| read_packable(reader)).map(Into::into))
            .collect(),
        _ => None,
    }
}

/// The templates of a file, by id: the number of their names, and these as strings.
#[derive(Default)]
pub(super) struct Templates(HashMap<u64, Vec<u8>>);

impl Templates {
    /// Adds the template with this `id`; false if there is one already.
    pub(super) fn add(&mut self, id: u64, names: &[u8]) -> bool {
        self.0.insert(id, names.to_vec()).is_none()
    }

    /// The number of names of a template.
    pub(super) fn len_of(&self, id: u64) -> Option<u64> {
        Reader::new(self.0.get(&id)?).length()
    }

    /// The type, name and value of a key that has its template's id in these `bytes`, with the names in place of that.
    /// `None` if there is no such template.
    pub(super) fn spell_out(&self, bytes: &[u8]) -> Option<Vec<u8>> {
        let mut reader = Reader::new(bytes);
        let (kind, key) = (reader.byte()?, reader.string()?);
        let (kind, id) = if kind == kind::TEMPLATE_BY_ID {
            (kind::TEMPLATE, reader.length()?)
        } else {
            let values = Listpack::from_bytes(&reader.clone().string()?)?;
            (kind::TEMPLATE_PACK, values.get(0)?.int()?.try_into().ok()?)
        };
        let (names, values) = (self.0.get(&id)?, reader.rest());
        let mut out = Vec::with_capacity(bytes.len() + names.len() + 1);
        let mut writer = Writer::new(&mut out, false);
        writer.byte(kind);
        writer.string(&key);
        writer.length(LISTED_NAMES as usize);
        out.extend_from_slice(names);
        out.extend_from_slice(values);
        Some(out)
    }
}
