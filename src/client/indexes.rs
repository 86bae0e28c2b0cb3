//! Asks a server for its search indexes, and puts what FT.INFO says into the words of FT.CREATE.
//!
//! FT.INFO does not show aliases, PHONETIC and TEMPORARY. The options that only save memory are not taken.

use super::{Client, ClientError};
use crate::ordered::ColdSort;
use crate::store::rdb::file::indexes::counted;
use shoal_protocol::resp::Reply;
use std::collections::BTreeMap;

/// By name, the words that follow it in FT.CREATE.
pub(crate) type Described = BTreeMap<Vec<u8>, Vec<Vec<u8>>>;

/// What FT.INFO and FT.CREATE call the settings of an index, and those of a vector.
const OF_INDEX: [(&str, &str); 7] = [
    ("key_type", "ON"),
    ("filter", "FILTER"),
    ("default_language", "LANGUAGE"),
    ("language_field", "LANGUAGE_FIELD"),
    ("default_score", "SCORE"),
    ("score_field", "SCORE_FIELD"),
    ("payload_field", "PAYLOAD_FIELD"),
];
const OF_VECTOR: [(&str, &str); 5] = [
    ("data_type", "TYPE"),
    ("dim", "DIM"),
    ("distance_metric", "DISTANCE_METRIC"),
    ("M", "M"),
    ("ef_construction", "EF_CONSTRUCTION"),
];
/// The flags of a field, in the order that FT.CREATE wants.
const FLAGS: [&str; 8] =
    ["CASESENSITIVE", "NOSTEM", "WITHSUFFIXTRIE", "INDEXEMPTY", "INDEXMISSING", "SORTABLE", "UNF", "NOINDEX"];
/// A field begins with three pairs: its identifier, name and type.
const HEAD_ITEMS: usize = 6;

/// The indexes of the selected database. A server without search refuses.
pub(crate) async fn describe(client: &mut Client) -> Result<Described, ClientError> {
    let mut all = Described::new();
    for name in names(client).await? {
        match client.call([&b"FT.INFO"[..], &name]).await? {
            Reply::Array(info) => _ = all.insert(name, index(&info)),
            // It has just been dropped.
            Reply::Error(_) if !names(client).await?.contains(&name) => {}
            other => return Err(ClientError::unexpected("FT.INFO", other)),
        }
    }
    Ok(all)
}

async fn names(client: &mut Client) -> Result<Vec<Vec<u8>>, ClientError> {
    match client.call(["FT._LIST"]).await? {
        Reply::Array(names) => Ok(texts(&names)),
        other => Err(ClientError::unexpected("FT._LIST", other)),
    }
}

fn index(info: &[Reply]) -> Vec<Vec<u8>> {
    let definition = list(info, "index_definition").unwrap_or_default();
    let mut words = settings(definition, &OF_INDEX);
    for (option, operands) in
        [("PREFIX", list(definition, "prefixes")), ("STOPWORDS", list(info, "stopwords_list"))]
    {
        if let Some(mut operands) = operands.map(texts) {
            operands.cold_sort();
            words.extend(counted(option, operands));
        }
    }
    words.push("SCHEMA".into());
    words.extend(list(info, "attributes").into_iter().flatten().filter_map(items).flat_map(field));
    words
}

fn field(info: &[Reply]) -> Vec<Vec<u8>> {
    let word = |name| value(info, name).and_then(text).unwrap_or_default();
    let mut words = vec![word("identifier"), "AS".into(), word("attribute"), word("type")];
    if word("type") == b"VECTOR" {
        words.extend(counted(&String::from_utf8_lossy(&word("algorithm")), settings(info, &OF_VECTOR)));
    }
    words.extend(settings(info, &[("WEIGHT", "WEIGHT"), ("SEPARATOR", "SEPARATOR")]));
    let rest = texts(info.get(HEAD_ITEMS..).unwrap_or_default());
    words.extend(FLAGS.into_iter().map(Vec::from).filter(|flag| rest.contains(flag)));
    words
}

/// The options for those of `names` that have a value among the `pairs`.
fn settings(pairs: &[Reply], names: &[(&str, &str)]) -> Vec<Vec<u8>> {
    let setting = |(name, option): &(&str, &str)| {
        Some([Vec::from(*option), text(value(pairs, name)?).filter(|operand| !operand.is_empty())?])
    };
    names.iter().filter_map(setting).flatten().collect()
}

fn value<'r>(pairs: &'r [Reply], name: &str) -> Option<&'r Reply> {
    pairs
        .as_chunks::<2>()
        .0
        .iter()
        .find(|pair| text(&pair[0]).is_some_and(|own| own == name.as_bytes()))
        .map(|pair| &pair[1])
}

fn list<'r>(pairs: &'r [Reply], name: &str) -> Option<&'r [Reply]> {
    value(pairs, name).and_then(items)
}

fn items(reply: &Reply) -> Option<&[Reply]> {
    if let Reply::Array(items) = reply { Some(items) } else { None }
}

fn texts(replies: &[Reply]) -> Vec<Vec<u8>> {
    replies.iter().filter_map(text).collect()
}

fn text(reply: &Reply) -> Option<Vec<u8>> {
    match reply {
        Reply::Simple(text) | Reply::Bulk(text) => Some(text.clone()),
        Reply::Int(number) => Some(number.to_string().into()),
        _ => None,
    }
}
