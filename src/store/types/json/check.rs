//! What must hold for any input of the parsers. Fuzz targets and property tests run these checks.

use super::{Budget, Json, MAX_LOADED_DEPTH, Path, Precision};

/// Parses `data` as JSON text.
///
/// # Panics
/// If serde_json judges or reads it differently, or the document does not come back from its own text.
pub fn text(data: &[u8]) {
    let Ok(text) = str::from_utf8(data) else { return assert!(Json::parse(data).is_err()) };
    let ours = Json::parse_argument(text, None).inspect(survives).ok();
    let read = |text: &[u8]| serde_json::from_slice::<serde_json::Value>(text);
    assert_eq!(
        ours.map(|ours| read(&ours.root().text()).expect("our text is valid")),
        read(data).ok(),
        "{text}"
    );
    for precision in [Precision::Bf16, Precision::F16, Precision::F32] {
        Json::parse_argument(text, Some(precision)).iter().for_each(survives);
    }
}

/// Reads `data` as CBOR.
///
/// # Panics
/// If the document does not come back from its own text.
pub fn cbor(data: &[u8]) {
    Json::from_cbor(data).iter().for_each(survives);
}

/// Parses `data` as a path, and applies it to a document.
///
/// # Panics
/// If a match is not at the place that is given for it.
pub fn path(data: &[u8]) {
    let Ok(path) = Path::parse(data) else { return };
    let document = br#"{"a":[1,2.5,"x",null,{"a":[[1,2],true]}],"b":{"a":"^x","b":{}},"1":-1}"#;
    let document = Json::parse(document).expect("it is valid");
    let mut count = 0;
    // A path may be too costly; the matches until then must be right all the same.
    let _ = path.visit(&document, &mut Budget::of(&document), |node, place| {
        let placed = place.iter().try_fold(document.root(), |parent, at| Some(parent.item(*at)?.value));
        assert!(placed.is_some_and(|placed| placed.equals(node)));
        count += 1;
        true
    });
    assert!(count <= 1 || !path.is_static());
}

fn survives(document: &Json) {
    let (root, mut shown) = (document.root(), Vec::new());
    let text = root.text();
    assert_eq!(text.len(), document.text_len());
    assert!(root.depth() <= MAX_LOADED_DEPTH);
    let again = Json::parse(&text).expect("our text is valid");
    assert!(again == *document && again.root().equals(root));
    root.write(&mut shown);
    assert!(Json::parse(&shown).is_ok());
}
