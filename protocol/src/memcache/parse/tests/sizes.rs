//! Limits of lines and items, and what becomes of data that is not where its line says.

use super::*;

#[test]
fn the_data_of_a_store_refused_for_its_line_is_skipped() {
    for line in [
        "set a -1 0 4",
        "set a 4294967296 0 4",
        "set a x 0 4",
        "set a 0 x 4",
        "cas a 0 0 4 ",
        "cas a 0 0 4 x",
        "cas a 0 0 4 -1",
        "cas a 0 0 4 18446744073709551616",
        // memcached ignores the superfluous token and stores the value.
        "set a 0 0 4 noreply x",
        "cas a 0 0 4 1 foo bar",
        &format!("set {} 0 0 4", long_key()),
        &format!("ms {} 4", long_key()),
    ] {
        check(format!("{line}\r\nquit\r\nmn\r\n"), &[BAD_FORMAT, "mn"]);
    }
    check("set a x 0 4 noreply\r\nquit\r\nmn\r\n", &["mn"]);
    check("cas a 0 0 4 noreply\r\nquit\r\nmn\r\n", &["mn"]);
}

#[test]
fn a_length_that_is_none_cannot_be_skipped() {
    for len in ["x", "1x", "-1", "2147483647", "2147483646", "4294967295", "99999999999999999999"] {
        check(format!("set a 0 0 {len}\r\nmn\r\n"), &[BAD_FORMAT, "mn"]);
        check(format!("set a 0 0 {len} noreply\r\nmn\r\n"), &["mn"]);
        check(format!("ms a {len}\r\nmn\r\n"), &[BAD_FORMAT, "mn"]);
    }
    check("set a 0 0 noreply\r\nmn\r\n", &["mn"]);
    check("set\r\nset a\r\nset a 0 0\r\nmn\r\n", &[BAD_FORMAT, BAD_FORMAT, BAD_FORMAT, "mn"]);
}

#[test]
fn data_that_does_not_end_where_it_should_is_refused() {
    let bad = "! CLIENT_ERROR bad data chunk";
    check("set a 0 0 2\r\nabc\r\nmn\r\n", &[bad, BAD_FORMAT, "mn"]);
    check("set a 0 0 2\r\nabcd\r\nmn\r\n", &[bad, BAD_FORMAT, "mn"]);
    check("set a 0 0 2\r\nabcdef\r\nmn\r\n", &[bad, "! ERROR", "mn"]);
    check("set a 0 0 3\r\na\r\nget a\r\n", &[bad, "! ERROR"]);
    check("set a 0 0 2\r\nab\nget a\r\n", &[bad, "! ERROR"]);
    check("set a 0 0 2 noreply\r\nabc\r\nmn\r\n", &[BAD_FORMAT, "mn"]);
    check("ms a 1 q\r\nxy\r\nmn\r\n", &[bad, BAD_FORMAT, "mn"]);
}

#[test]
fn items_that_are_too_large_are_reported_and_skipped() {
    let data = "x".repeat(1000);
    check(format!("set a 0 0 1000\r\n{data}\r\nmn\r\n"), &["too large a evict", "mn"]);
    check(format!("set a 0 0 1000 noreply\r\n{data}\r\nmn\r\n"), &["too large a evict noreply", "mn"]);
    check(format!("add a 0 0 1000\r\n{data}\r\nmn\r\n"), &["too large a", "mn"]);
    check(format!("cas a 0 0 1000 1\r\n{data}\r\nmn\r\n"), &["too large a", "mn"]);
    check(format!("ms bg== 1000 b q\r\n{data}\r\nmn\r\n"), &["too large n evict", "mn"]);
    check(format!("set a 0 0 1000\r\n{data}x\r\nmn\r\n"), &["too large a evict", BAD_FORMAT, "mn"]);
    check("set a 0 0 2147483645\r\nquit\r\n", &["too large a evict"]);
}

#[test]
fn items_fit_up_to_the_size_that_memcached_takes() {
    // Determined by experiment with memcached, whose limit is 1 MiB too.
    for (key, flags, largest) in
        [("a", 0, 1_048_516), ("a", 1, 1_048_512), ("abcdefghij", 0, 1_048_507), ("abcdefghij", 1, 1_048_503)]
    {
        let limits = Limits::default();
        for (len, fits) in [(largest, true), (largest + 1, false)] {
            let line = format!("set {key} {flags} 0 {len}\r\n");
            let mut parser = RequestParser::new();
            let refused =
                matches!(parser.parse(line.as_bytes(), &limits), Ok(Some((Request::TooLarge { .. }, _))));
            assert_eq!(refused, !fits, "{line}");
        }
    }
}

#[test]
fn a_large_value_is_awaited_and_not_looked_at_again() {
    let limits = Limits::default();
    let mut buf = b"set a 0 0 1000000\r\n".to_vec();
    let line = buf.len();
    let mut parser = RequestParser::new();
    assert_eq!(parser.parse(&buf, &limits), Ok(None));
    assert_eq!(parser.missing(), 1_000_002);
    // A parser that scans its input again for each piece would look at 5 * 10^11 bytes here.
    while parser.missing() > 1 {
        buf.push(b'\n');
        assert_eq!(parser.parse(&buf, &limits), Ok(None));
    }
    buf[line + 1_000_000] = b'\r';
    buf.push(b'\n');
    let consumed = buf.len();
    let data = &buf[line..line + 1_000_000];
    let parsed = RequestParser::new().parse(&buf, &limits);
    assert_eq!(parser.parse(&buf, &limits), parsed);
    assert!(
        matches!(parsed, Ok(Some((Request::Store { data: stored, .. }, len))) if stored == data && len == consumed)
    );
}

#[test]
fn a_long_list_of_keys_is_not_searched_again() {
    let limits = Limits::default();
    let mut buf = b"get".to_vec();
    let mut parser = RequestParser::new();
    for _ in 0..200_000 {
        buf.extend_from_slice(b" key");
        assert_eq!(parser.parse(&buf, &limits), Ok(None));
    }
    buf.push(b'\n');
    let Ok(Some((Request::Get { keys, .. }, len))) = parser.parse(&buf, &limits) else { panic!("no get") };
    assert_eq!((keys.count(), len), (200_000, buf.len()));
}

#[test]
fn only_lists_of_keys_may_be_long() {
    let too_long = "closed: command line too long";
    check([b'x'; 2048], &["waiting with 2048"]);
    check(format!("{}\n", "x".repeat(2048)), &["! ERROR"]);
    check([b'x'; 2049], &[too_long]);
    let keys = "a ".repeat(1300);
    let listed = keys.trim_end();
    for (name, shown) in [("get", "get"), ("gets", "gets"), ("gat 0", "gat 0"), ("gats 0", "gats 0")] {
        let line = format!("{name} {keys}\r\n");
        assert_eq!(transcript([line.as_bytes()], &SMALL), [format!("{shown} [{listed}]")]);
        assert_eq!(transcript(line.as_bytes().chunks(7), &SMALL), [format!("{shown} [{listed}]")]);
    }
    let endless = format!("get {}\r\n", "a ".repeat(2500));
    assert_eq!(transcript([endless.as_bytes()], &SMALL), [too_long]);
    assert_eq!(transcript(endless.as_bytes().chunks(7), &SMALL), [too_long]);
}

/// memcached answers lines that arrive whole, up to the size of its input buffer. So a key of 3000 bytes gets an error,
/// and the connection stays open.
#[test]
fn long_lines_that_arrive_whole_are_answered() {
    let whole = |line: String, expected: &[&str]| assert_eq!(transcript([line.as_bytes()], &SMALL), expected);
    for len in [2049, 3000, 16_300] {
        let key = "k".repeat(len);
        whole(format!("{key}\r\nmn\r\n"), &["! ERROR", "mn"]);
        whole(format!("delete {key}\r\nmn\r\n"), &[BAD_FORMAT, "mn"]);
        whole(format!("set {key} 0 0 4\r\nquit\r\nmn\r\n"), &[BAD_FORMAT, "mn"]);
    }
    whole(format!("{}\r\n", "x".repeat(16_400)), &["closed: command line too long"]);
}
