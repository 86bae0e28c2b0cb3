//! What a node records while nobody looks, and who may see it.

use serde_json::{Value as Json, json};

use super::{Http, cluster, list, run};
use crate::harness::cluster::signal;
use crate::harness::leases::MODERATE_LEASE;

mod long {
    use super::*;

    #[test]
    fn what_a_node_went_through_is_known_after_it_is_forgotten() {
        let (cluster, [http, ..]) = cluster(&[MODERATE_LEASE]);
        let (first, last) = (&cluster.nodes[0], &cluster.nodes[2]);
        let (address, mut client) = (last.resp_addr().to_string(), last.connect());
        run(first, &["ACL SETUSER ada on >a +cluster|status", "ACL SETUSER bob on >b +info +cluster|each"]);
        run(last, &["CACHE SET sessions db=1 maxmemory=1mb policy=noeviction", "CACHE SET pages db=2"]);
        let has_event = |http: &Http, text: &str| {
            list(&http.get("/api/events").json(), "events").iter().any(|event| event["text"] == text)
        };
        let (refused, down) = ("Writes are refused in the cache sessions", format!("{address} is down"));

        client.line("SELECT 1").expect("a reply");
        cluster.await_that("another node knows which cache refuses writes", || {
            client.call(&["APPEND", "session", &"x".repeat(200_000)]).expect("a reply");
            http.get("/api/history").json()["refusals"] == json!(["memory", { "cache": "sessions" }])
        });
        let forget = || http.post("/api/forget", &json!({ "node": address }).to_string());
        http.post("/api/forget", r#"{"node":"a:1"}"#).assert_is(409, "Unknown node");
        cluster.settle(3);
        signal(last, "KILL");
        cluster.await_that("its death is an event", || has_event(&http, &down));
        cluster.await_that("it is forgotten", || {
            forget();
            has_event(&http, &format!("{address} has been forgotten"))
        });

        let history = http.get("/api/history").json();
        let is_refusing = |point: &&Json| point["refused"].as_f64() > Some(0.0);
        let points = list(&history, "points");
        let point = points.iter().find(is_refusing).expect("refused writes");
        assert!(
            list(point, "nodes")
                .iter()
                .any(|node| node["address"] == *address && node["bytes"].as_u64() > Some(0))
        );
        assert!(
            ["errors", "p99_us"]
                .iter()
                .all(|name| points.iter().any(|point| point[name].as_f64() > Some(0.0)))
        );
        assert!(points.iter().any(|point| point["error_codes"]["OOM"].as_f64() > Some(0.0)), "{history}");
        let later = http.get(&format!("/api/history?since_ms={}", point["time_ms"])).json();
        assert!(later["points"][0]["time_ms"].as_i64() > point["time_ms"].as_i64());

        let (ada, bob) = (http.login("ada:a"), http.login("bob:b"));
        assert_eq!(
            [&ada, &bob].map(|user| (has_event(user, &down), has_event(user, refused))),
            [(true, false), (false, true)]
        );
        assert_eq!([&ada, &bob].map(|user| user.get("/api/history").status), [403, 200]);
    }
}
