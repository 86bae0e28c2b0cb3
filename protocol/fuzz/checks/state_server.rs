//! What must hold for any bytes taken as requests to the State Server. Run by the fuzz target, and by `cargo test` on the
//! corpus and mutations of it.

use shoal_protocol::state_server::{
    Action, BadRequest, Head, HeadParser, MAX_COOKIE, MAX_HEAD_BYTES, MAX_TIMEOUT_MINUTES,
};

/// The heads and the error are the same however the bytes are cut, and stay within the limits.
pub fn check(data: &[u8]) {
    let whole = receive(data, data.len().max(1));
    for head in whole.iter().flatten() {
        assert!(head.len <= MAX_HEAD_BYTES);
        let Ok(request) = &head.request else { continue };
        assert!((1..head.len).contains(&request.id.len()));
        if let Action::Put { timeout_minutes, cookie, .. } = request.action {
            assert!((1..=MAX_TIMEOUT_MINUTES).contains(&timeout_minutes) && cookie <= Some(MAX_COOKIE));
        }
    }
    for piece in [1, 3, 41] {
        assert_eq!(receive(data, piece), whole, "in pieces of {piece}: {}", data.escape_ascii());
    }
}

/// The heads in `data`, which arrives in pieces of this size, up to the first error.
pub fn receive(data: &[u8], piece: usize) -> Vec<Result<Head, BadRequest>> {
    let (mut parser, mut heads, mut start, mut end) = (HeadParser::default(), Vec::new(), 0, 0);
    while end < data.len() {
        end = data.len().min(end + piece);
        while let Some(parsed) = data.get(start..end).and_then(|input| parser.parse(input).transpose()) {
            start =
                parsed.as_ref().map_or(usize::MAX, |head| (start + head.len).saturating_add(head.body_len));
            heads.push(parsed);
        }
    }
    heads
}
