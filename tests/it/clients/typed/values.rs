//! The default format of values.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use shoal::cache::{Auto, Codec, Json, Postcard};
use std::borrow::Cow;
use std::fmt::Debug;

#[derive(Serialize, Deserialize, PartialEq, Debug)]
struct Newtype<T>(T);

#[derive(Serialize, Deserialize, PartialEq, Debug)]
#[serde(transparent)]
struct Transparent<T>(T);

#[derive(Serialize, Deserialize, PartialEq, Debug)]
#[serde(untagged)]
enum Any {
    Nothing,
    Number(u32),
    Text(Newtype<String>),
    Bytes(ByteBuf),
}

/// As with `#[serde(try_from)]`, only its `Serialize` shows that it is a newtype.
#[derive(Serialize, PartialEq, Debug)]
struct Validated<T>(T);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Validated<T> {
    fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        T::deserialize(from).map(Validated)
    }
}

/// A string that is also read from a number, or any other JSON.
#[derive(Serialize, Deserialize, PartialEq, Debug)]
#[serde(from = "serde_json::Value")]
struct Lenient(String);

impl From<serde_json::Value> for Lenient {
    fn from(value: serde_json::Value) -> Lenient {
        Lenient(value.as_str().map_or_else(|| value.to_string(), String::from))
    }
}

/// The stored form of a value, which must return from that and from the JSON that 199ca145 has stored for it.
fn stored<T: Serialize + DeserializeOwned + PartialEq + Debug>(value: T) -> Vec<u8> {
    let bytes = Auto.encode(&value).unwrap();
    for form in [&bytes, &serde_json::to_vec(&value).unwrap()] {
        assert_eq!(Auto.decode(form).ok().as_ref(), Some(&value), "{}", form.escape_ascii());
    }
    bytes
}

#[test]
fn strings_and_bytes_are_stored_as_they_are_in_any_wrapper() {
    for text in ["abc", "", "42", r#"{"a":é}"#] {
        let (string, bytes) = (|| text.to_string(), || text.as_bytes().to_vec());
        let forms = [
            stored(Box::new(string())),
            stored(Newtype(Newtype(string()))),
            stored(Box::new(bytes())),
            stored(Newtype(bytes())),
            stored(Cow::<[u8]>::Owned(bytes())),
            stored(ByteBuf::from(bytes())),
        ];
        assert_eq!(forms, [text.as_bytes(); 6]);
    }
    assert_eq!(
        [stored(*b"[1]"), stored(*b""), stored(Transparent("abc".to_string()))],
        [&b"[1]"[..], b"", b"abc"]
    );
    assert_eq!(stored(Box::new(r#"{"a":1}"#.to_string())), br#"{"a":1}"#);
    assert_eq!(Codec::<ByteBuf>::decode(&Auto, br#""a","b""#).unwrap(), br#""a","b""#);
    assert_eq!(stored(std::net::Ipv4Addr::LOCALHOST), b"127.0.0.1");
    assert_eq!(
        [stored(Vec::<String>::new()), stored(7_u8), stored((1_u8, 2_u8))],
        [&b"[]"[..], b"7", b"[1,2]"]
    );
}

#[test]
fn what_looks_like_json_returns_as_it_went_in() {
    const PIECES: [&str; 17] =
        ["\"", "\"", "[", "]", "1", ",", "null", " ", "\n", "\\", "a", "{}", "[7]", "é", "0", "-", ".50"];
    let mut rng = fastrand::Rng::with_seed(1);
    for _ in 0..3000 {
        let text = String::from_iter((0..rng.u8(..5)).map(|_| PIECES[rng.usize(..PIECES.len())]));
        let bytes = Vec::from_iter(text.bytes().filter(|byte| *byte != 0xc3));
        stored(Box::new(text.clone()));
        stored(Newtype(text.clone()));
        stored(Transparent(text.clone()));
        stored(Validated(text.clone()));
        stored(Lenient(text.clone()));
        stored(Validated(bytes.clone()));
        stored(Validated(ByteBuf::from(bytes.clone())));
        bytes.first_chunk::<3>().copied().map(Validated).map(stored);
        stored(Some(text.clone()));
        stored(Any::Text(Newtype(text.clone())));
        stored(serde_json::Value::String(text));
        bytes.first_chunk::<3>().copied().map(stored);
        stored(Newtype(bytes.clone()));
        stored(ByteBuf::from(bytes.clone()));
        stored(Transparent(ByteBuf::from(bytes.clone())));
        stored(Any::Bytes(bytes.into()));
    }
}

#[test]
fn text_is_not_taken_for_another_type() {
    assert!(Codec::<Vec<u32>>::decode(&Auto, b"abc").is_err());
    assert!(Codec::<[u8; 2]>::decode(&Auto, b"abc").is_err());
    assert!(Codec::<(u8, u8)>::decode(&Auto, b"42").is_err());
    assert!(Codec::<Any>::decode(&Auto, br#"{"a":1}"#).is_err());
    assert!(Codec::<Option<String>>::decode(&Auto, br#"{"a":1}"#).is_err());
    assert!(Codec::<Validated<Vec<std::num::NonZeroU8>>>::decode(&Auto, b"[0]").is_err());
    assert!(Codec::<u8>::decode(&Auto, b"a").is_err());
    assert!(Codec::<String>::decode(&Auto, b"\xff").is_err());
}

#[test]
fn what_could_not_be_read_back_is_refused() {
    assert!(Auto.encode(&(1, f64::NAN)).is_err() && Json.encode(&f32::INFINITY).is_err());
    assert!(Auto.encode(&vec![Some(f64::NAN)]).is_err() && Json.encode(&Some(None::<u8>)).is_err());
    assert!(Auto.encode(&std::collections::BTreeMap::from([(7, Ok::<_, ()>(Some(())))])).is_err());
    assert!(Postcard.encode(&Any::Number(1)).is_err());
    assert_eq!(stored((None::<f64>, "null".to_string())), br#"[null,"null"]"#);
}

#[tokio::test]
async fn borrowed_values_are_read_as_their_owned_types() {
    let node = super::node(&[]);
    let shop = node.cache("shop");
    shop.set("array", b"abc").await.unwrap();
    shop.set("box", &&Box::new("abc")).await.unwrap();
    for key in ["array", "box"] {
        assert_eq!(shop.get::<Vec<u8>>(key).await.unwrap().unwrap(), b"abc");
        assert_eq!(shop.get::<String>(key).await.unwrap().unwrap(), "abc");
    }
}
