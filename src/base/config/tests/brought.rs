//! Tests of files and command lines as people bring them: from other servers, from other systems, or mistyped.

use std::os::unix::ffi::OsStringExt;

use super::*;

#[test]
fn no_complaint_shows_a_secret() {
    for line in [
        "requirepass s3cret and more",
        "requirepass \"s3cret",
        "requirepas s3cret",
        "requirepass=s3cret",
        "requirepass = s3cret",
        "requirepass: s3cret",
        "requirepas=s3cret",
        "requirepasss3cret",
        "requirepass\"s3cret\"",
        "requirepass\u{a0}s3cret",
        "REDIS_PASSWORD=s3cret",
        "\"requirepass s3cret\"",
        "s3cret",
        "admin:s3cret",
        ">s3cret ~* +@all",
        "pw s3cret",
        "port 6379 requirepass s3cret",
        "save 900 1 requirepass s3cret",
        "save \"900 1 requirepass s3cret\"",
        "join redis://:s3cret@host:6379",
        "masterauth s3cret x",
        "cluster-secret=s3cret",
        "requirepass_file s3cret",
        "rename-command CONFIG s3cret x",
        "tls-key-file-pass s3cret x",
        "sentinel auth-pass mymaster s3cret",
        "loadmodule /auth.so s3cret",
        "user \"s3cret",
        "-a s3cret",
    ] {
        let complaint = complaint(line);
        assert!(!complaint.contains("3cret") && complaint.contains("<hidden>"), "{complaint}");
    }
    for args in [
        &["-requirepass=s3cret"][..],
        &["-requirepas", "s3cret"],
        &["--requirepas=s3cret"],
        &["--requirepass", "two", "s3cret"],
        &["--requirepass", "two", "-s3cret"],
        &["--requirepass:s3cret"],
        &["\u{2014}requirepass=s3cret"],
        &["--port", "1", "\u{2014}requirepass", "s3cret"],
        &["--bind", "::1", "-requirepass", "s3cret"],
        &["-m", "64", "s3cret"],
    ] {
        let said = crate::error::chain(&start(args).expect_err("wrong arguments"));
        assert!(!said.contains("3cret"), "{args:?}: {said}");
    }
    assert!(Config::is_sensitive(b"requirepas") && !Config::is_sensitive(b"maxmemroy"));
    let mut config = Config::default();
    config.set("requirepass", "s3cret").expect("correct").set("port", "1").expect("correct");
    assert_eq!(format!("{config:?}"), "{port: \"1\", requirepass: \"<hidden>\"}");
}

#[test]
fn directives_and_values_of_redis_8_are_accepted() {
    let config = read(
        "array-slice-size 4096\narray-sparse-kmax 10\nlookahead 8\nstream-idmp-duration 100\n\
         maxmemory-policy allkeys-lrm\nnotify-keyspace-events KEgoca\nmptcp yes\n\
         repl-diskless-load flushdb\ncluster-slot-stats-enabled cpu net\nlocale-collate en_US.UTF-8\n",
    )
    .expect("correct");
    assert_eq!(
        [one(&config, "maxmemory-policy"), one(&config, "notify-keyspace-events")],
        ["allkeys-lrm", "gocKE"]
    );
    let vain = config.set_in_vain().expect("some have no effect");
    for part in ["lookahead", "KEgoca (taken as \"KEgoc\")", "mptcp"] {
        assert!(vain.contains(part), "{vain}");
    }
    change(&config, &[("notify-keyspace-events", "KEgoca")]).expect_err("only a start goes on without it");
}

#[test]
fn values_may_hold_any_bytes_and_survive_a_rewrite() {
    let scratch = directory();
    let folder = scratch.join(OsString::from_vec(b"gr\xfcn".to_vec()));
    fs::create_dir(&folder).expect("a directory");
    fs::write(folder.join("more.conf"), b"logfile l\xf6g\r\n").expect("written");
    let (path, name) = (folder.join("x.conf"), folder.as_os_str().as_encoded_bytes());
    let text = [b"requirepass p\xe4ss\r\ndir ", name, b"\ninclude ", name, b"/m*.conf\n"].concat();
    fs::write(&path, text).expect("written");
    let args = [path.clone().into(), "--masterauth".into(), OsString::from_vec(b"\xff".to_vec())];
    let Ok(Startup::Serve(config)) = parse_command_line(args) else { panic!("it is correct") };
    assert_eq!(to_bytes(&config.text(id::REQUIREPASS)), b"p\xe4ss");
    assert_eq!(config.path(id::LOGFILE), Some(folder.join(OsString::from_vec(b"l\xf6g".to_vec()))));
    let _ = config.change(&[(b"requirepass", b"\xc3 \xfe")], Caller::default()).expect("correct");
    config.rewrite(None).expect("written");
    assert!(fs::read(&path).expect("there").starts_with(b"requirepass \"\\xc3 \\xfe\"\n"));
    let again = Config::load(&path).expect("correct");
    assert!(Id::all().all(|id| again.print(id) == config.print(id)));
}

#[test]
fn the_memcached_port_closes_with_port_unless_it_is_named() {
    let reference = include_str!("../../../../conf/shoal.conf");
    for (lines, port) in [
        ("port 0", 11211),
        ("unixsocket /s\ntls-port 1", 11211),
        ("port 0\nunixsocket /s", 0),
        ("tls-port 1\nport 0", 0),
        ("port 0\nmemcached-tls-port 1", 0),
        ("port 0\nmemcached-unixsocket /s", 0),
        (&format!("{reference}port 0\ntls-port 1"), 0),
        ("port 0\ntls-port 1\nport 2", 11211),
        ("memcached-port 11211\nport 0\ntls-port 1", 11211),
        ("port 0\nunixsocket /s\nmemcached-port 3", 3),
    ] {
        assert_eq!(read(lines).expect("correct").int(id::MEMCACHED_PORT), port, "{lines}");
    }
    let config = read("tls-port 1").expect("correct");
    let closed = change(&config, &[("port", "0")]).expect("correct");
    assert!(closed.touches(id::MEMCACHED_PORT) && config.int(id::MEMCACHED_PORT) == 0);
    config.roll_back(closed);
    assert_eq!(config.int(id::MEMCACHED_PORT), 11211);
}

#[test]
fn the_command_of_a_container_may_name_a_server_and_a_file() {
    let scratch = directory();
    let image = write(&scratch, "image.conf", "protected-mode no\nport 7000\n");
    let own = write(&scratch, "memcached", "port 7001\n");
    let (image, own) = (image.to_str().expect("text"), own.to_str().expect("text"));
    for (command, port) in [
        (&["redis-server"][..], 7000),
        (&["redis-server", "--appendonly", "yes"], 7000),
        (&["/usr/local/bin/valkey-server", "--port", "7002"], 7002),
        (&[own], 7001),
        (&["redis-server", own, "--save", "60", "1"], 7001),
        (&["shoal", own, "port", "7003"], 7003),
    ] {
        let config = served(&[&[image], command].concat());
        assert_eq!((config.int(id::PORT), config.flag(id::PROTECTED_MODE)), (port, false), "{command:?}");
        assert_eq!(config.file(), Some(Path::new(if command.contains(&own) { own } else { image })));
    }
    assert!(matches!(start(&[image, "redis-server", "--version"]), Ok(Startup::Print(_))));
}
