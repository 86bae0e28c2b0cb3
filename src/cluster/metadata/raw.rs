//! Encodes byte strings in one piece. Serde would visit each byte, on the thread that renews leases; in the postcard
//! format the result is the same.

use super::{Agreed, Setting};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

struct Raw<'a>(&'a [u8]);

impl Serialize for Raw<'_> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.serialize_bytes(self.0)
    }
}

pub fn write_bytes<S: Serializer>(bytes: &[u8], out: S) -> Result<S::Ok, S::Error> {
    out.serialize_bytes(bytes)
}

pub fn read_bytes<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<u8>, D::Error> {
    <&[u8]>::deserialize(input).map(<[u8]>::to_vec)
}

pub(super) fn write_list<S: Serializer>(
    list: &[(Setting, Option<Vec<u8>>)],
    out: S,
) -> Result<S::Ok, S::Error> {
    out.collect_seq(list.iter().map(|(setting, value)| (setting, value.as_deref().map(Raw))))
}

pub(super) fn write_map<S: Serializer>(map: &Agreed, out: S) -> Result<S::Ok, S::Error> {
    out.collect_seq(map.iter().map(|(setting, value)| (setting, value.as_deref().map(Raw))))
}

/// Reads what [`write_list`] or [`write_map`] has written.
pub(super) fn read_settings<'de, D: Deserializer<'de>, T: FromIterator<(Setting, Option<Vec<u8>>)>>(
    input: D,
) -> Result<T, D::Error> {
    let settings = Vec::<(Setting, Option<&[u8]>)>::deserialize(input)?;
    Ok(settings.into_iter().map(|(setting, value)| (setting, value.map(<[u8]>::to_vec))).collect())
}

#[cfg(test)]
mod tests {
    use super::super::{Change, Metadata, Settings};
    use super::*;
    use postcard::{from_bytes, to_vec};

    #[test]
    fn settings_are_encoded_as_serde_would() {
        let settings: Settings = vec![
            (Setting::User(b"u".into()), None),
            (Setting::Library("l".into()), Some((0..=255).collect())),
        ];
        let (change, mut map) = (Change::Set(settings.clone()), Metadata::default());
        map.apply(change.clone());
        let (encoded_change, encoded_map) = (to_vec(&change).unwrap(), to_vec(&map).unwrap());
        assert_eq!(encoded_change[1..], to_vec(&settings).unwrap());
        // Four empty collections follow the settings.
        assert!(encoded_map.ends_with(&to_vec(&(Vec::from_iter(map.settings.iter()), [0_u8; 4])).unwrap()));
        assert_eq!((from_bytes(&encoded_change), from_bytes(&encoded_map)), (Ok(change), Ok(map)));
    }
}
