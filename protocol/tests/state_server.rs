//! Tests of the State Server's codec through its public interface.

use fastrand::Rng;
use shoal_protocol::state_server::{
    Action, BadRequest, Head, MAX_COOKIE, MAX_HEAD_BYTES, MAX_TIMEOUT_MINUTES, Reply, Request,
};

#[path = "../fuzz/checks/state_server.rs"]
mod checks;

/// Appends a random request to `wire`, in a random spelling.
fn draw(rng: &mut Rng, wire: &mut Vec<u8>) -> Head {
    let (cookie, timeout_minutes, is_uninitialized) =
        (rng.u32(..=MAX_COOKIE), rng.u32(1..=MAX_TIMEOUT_MINUTES), rng.bool());
    let lock = (["LockCookie", "Lock-Cookie"][rng.usize(..2)], cookie.to_string());
    let mut body = Vec::new();
    let (verb, action, mut headers) = match rng.u8(..6) {
        0 => ("GET", Action::Get, vec![]),
        1 => ("GET", Action::Acquire, vec![("Exclusive", "acquire".into())]),
        2 => ("GET", Action::Release(cookie), vec![("Exclusive", "release".into()), lock]),
        3 => ("DELETE", Action::Delete(Some(cookie)), vec![lock]),
        4 => ("HEAD", Action::Touch, vec![]),
        _ => {
            body.extend((0..rng.usize(..50)).map(|_| b"\r\n:G \0"[rng.usize(..6)]));
            let numbers = [
                ("Timeout", timeout_minutes),
                ("ExtraFlags", is_uninitialized.into()),
                ("Content-Length", body.len() as u32),
            ];
            let headers = numbers.into_iter().map(|(name, number)| (name, number.to_string())).chain([lock]);
            (
                "PUT",
                Action::Put { timeout_minutes, cookie: Some(cookie), is_uninitialized },
                headers.collect(),
            )
        }
    };
    headers.push(("Host", "localhost:42424".into()));
    rng.shuffle(&mut headers);
    let id: Vec<u8> = (0..rng.usize(1..100)).map(|_| rng.u8(..)).collect();
    let encode = |byte: &u8| match byte {
        b' ' => "+".into(),
        _ if byte.is_ascii_alphanumeric() => char::from(*byte).to_string(),
        _ => format!("%{byte:02x}"),
    };
    let mut head = format!("{verb} {} HTTP/1.1\r\n", id.iter().map(encode).collect::<String>());
    for (name, value) in headers {
        let line = format!("{name}:{}{value}\r\n", " ".repeat(rng.usize(..3)));
        head += &[line.to_lowercase(), line.to_uppercase(), line][rng.usize(..3)];
    }
    head += "\r\n";
    wire.extend([head.as_bytes(), &body].concat());
    Head { len: head.len(), body_len: body.len(), request: Ok(Request { id, action }) }
}

#[test]
fn requests_are_read_back_however_they_are_spelled_and_cut() {
    for seed in 0..500 {
        let (mut rng, mut wire) = (Rng::with_seed(seed), Vec::new());
        let sent: Vec<_> = (0..4).map(|_| Ok(draw(&mut rng, &mut wire))).collect();
        assert_eq!(checks::receive(&wire, rng.usize(1..200)), sent, "seed {seed}");
    }
}

#[test]
fn mutations_of_the_corpus_pass_the_checks() {
    let corpus = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/fuzz/corpus/state_server"));
    for file in corpus.expect("the corpus") {
        let original = std::fs::read(file.expect("a file").path()).expect("its bytes");
        for seed in 0..500 {
            let (mut rng, mut bytes) = (Rng::with_seed(seed), original.clone());
            for _ in 0..seed % 5 {
                let at = rng.usize(..bytes.len());
                bytes.splice(at..=at, vec![b"\r\n:%9- \xff"[rng.usize(..8)]; rng.usize(..12)]);
            }
            checks::check(&bytes);
        }
    }
}

#[test]
fn what_is_wrong_is_named_and_only_bad_framing_ends_the_connection() {
    let long = format!("GET a HTTP/1.1\r\nX: {}", "x".repeat(MAX_HEAD_BYTES));
    for (head, why, goes_on) in [
        ("POST a HTTP/1.1", BadRequest::Verb, true),
        ("GET a HTTP/1.1\r\nExclusive: release", BadRequest::NoCookie, true),
        ("DELETE a HTTP/1.1\r\nLockCookie:-1", BadRequest::Number("LockCookie"), true),
        ("DELETE a HTTP/1.1\r\nLockCookie:2147483648", BadRequest::Number("LockCookie"), true),
        ("PUT a HTTP/1.1\r\nTimeout:525601", BadRequest::Number("Timeout"), true),
        ("PUT a HTTP/1.1\r\nTimeout:0", BadRequest::Number("Timeout"), true),
        ("PUT a HTTP/1.1\r\nExtraFlags:", BadRequest::Number("ExtraFlags"), true),
        ("PUT /a HTTP/1.1\r\nOrigin: null", BadRequest::FromBrowser, true),
        ("PUT a HTTP/1.1\r\nContent-Length:99999999999999999999", BadRequest::Length, false),
        ("PUT a HTTP/1.1\r\nContent-Length:1\r\nContent-Length:2", BadRequest::Length, false),
        ("PUT a HTTP/1.1\r\nTransfer-Encoding: chunked", BadRequest::Length, false),
        ("GET a HTTP/1.1\r\nExclusive", BadRequest::Header, false),
        ("*1\r\n$4\r\nPING", BadRequest::RequestLine, false),
        (&long, BadRequest::HeadTooLong, false),
    ] {
        let parsed = checks::receive(format!("{head}\r\n\r\n").as_bytes(), 7).remove(0);
        assert_eq!(parsed.map(|head| head.request), if goes_on { Ok(Err(why)) } else { Err(why) }, "{head}");
    }
}

#[test]
fn replies_have_their_headers_in_the_order_of_microsofts() {
    for (reply, status, headers, body) in [
        (Reply::NotFound, "404 Not Found", "", ""),
        (
            Reply::Found { is_uninitialized: true, cookie: Some(2), timeout_minutes: 20, body: b"cart" },
            "200 OK",
            "ActionFlags: 1\r\nLockCookie: 2\r\nTimeout: 20\r\n",
            "cart",
        ),
        (
            Reply::Locked { since_ms: 1000, age_ms: 2999, cookie: 7 },
            "423 Locked",
            "LockDate: 621355968010000000\r\nLockAge: 2\r\nLockCookie: 7\r\n",
            "",
        ),
    ] {
        let mut written = Vec::new();
        reply.write(&mut written);
        let end = format!("Cache-Control: private\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        assert_eq!(written, format!("{status}\r\nX-AspNet-Version: 4.0.30319\r\n{headers}{end}").as_bytes());
    }
}
