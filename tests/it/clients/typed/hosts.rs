//! Hosts that are no async Rust programs.

use super::MINUTE;
use crate::harness::BINARY;
use shoal::Node;
use shoal::cache::{Error, Event, Options, Postcard, Settings};
use std::path::Path;
use std::process::Command;

#[test]
fn python_loads_a_shared_library_and_its_forks_get_errors() {
    let library = Path::new(BINARY).with_file_name("examples/libplugin.so");
    if !library.exists() {
        return shoal_testkit::skip("the examples are not built");
    }
    let script = r#"
import ctypes, os, signal, sys
signal.alarm(60)
plugin = ctypes.CDLL(sys.argv[1])
print(plugin.visit(7), plugin.visit(7), flush=True)
if os.fork() == 0:
    signal.alarm(60)
    print(plugin.visits(7), plugin.visit(7))
    plugin.reset()
    sys.exit()
print(os.wait()[1], plugin.visit(7))
plugin.reset()
"#;
    let Ok(output) = Command::new("python3").args(["-c", script]).arg(library).output() else {
        return shoal_testkit::missing("python3");
    };
    let errors = String::from_utf8_lossy(&output.stderr);
    assert_eq!(String::from_utf8_lossy(&output.stdout), "1 2\n-1 -1\n0 3\n", "{errors}");
    assert!(output.status.success() && errors.matches("was forked").count() == 2, "{errors}");
}

#[test]
fn threads_use_a_cache_without_a_runtime() {
    let node = Node::builder().workers(1).set("notify-keyspace-events", "KA").start_blocking().unwrap();
    let counts = node.open_blocking::<u8, u32>("counts", &Settings::new()).unwrap().with_codec(Postcard);
    let (mut events, options) = (counts.events("2").unwrap(), Options::new());
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                for _ in 0..50 {
                    let lock = counts.lock(&1, MINUTE, MINUTE).unwrap();
                    let count = lock.value().unwrap().unwrap_or(0);
                    lock.set_and_unlock(&(count + 1), &options).unwrap();
                }
            });
        }
    });
    assert_eq!(counts.entries().collect::<Result<Vec<_>, _>>().unwrap(), [(1, 200)]);
    let doubled = || Ok::<_, Error>(2 * counts.get(&1)?.unwrap());
    assert_eq!(counts.get_or_compute(&2, &options, doubled).unwrap(), 400);

    assert_eq!(events.next().unwrap().unwrap(), Event::Written(2));
    node.shutdown_blocking().unwrap();
    assert!(matches!(Vec::from_iter(events.take(5))[..], [Err(Error::Stopped)]));
}

/// It makes more calls than tokio lets a task make before it has to yield.
#[tokio::test]
async fn a_blocking_call_within_a_task_does_not_hang() {
    let node = Node::builder().workers(1).start_blocking().unwrap();
    let counts = node.open::<u8, i64>("counts").await.unwrap().blocking();
    let counted = tokio::spawn(async move { (0..500).map(|_| counts.incr(&1, 1).unwrap()).max() });
    assert_eq!(counted.await.unwrap(), Some(500));
}

#[tokio::test]
async fn nodes_on_free_ports_tell_their_urls_and_form_a_cluster() {
    assert_eq!(Node::builder().workers(1).start().await.unwrap().url(), None);
    let dirs = [(); 2].map(|()| shoal_testkit::TempDir::new().unwrap());
    let member = |dir: &Path| {
        let builder = Node::builder().workers(1).dir(dir).cluster_secret("of the test").password("a@b c");
        builder.listen("127.0.0.1:0".parse().unwrap())
    };
    let first = member(&dirs[0]).start().await.unwrap();
    assert_eq!(first.url().unwrap(), format!("redis://:a%40b%20c@{}", first.addresses()[0]));
    first.open::<u8, u8>("shop").await.unwrap().set(&1, &2).await.unwrap();
    let second = member(&dirs[1]).join(first.addresses()).start().await.unwrap();
    assert_eq!(second.open::<u8, u8>("shop").await.unwrap().get(&1).await.unwrap(), Some(2));
}
