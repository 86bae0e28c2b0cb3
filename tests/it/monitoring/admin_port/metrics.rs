//! The metrics, as Prometheus and its tools see them, and the files that name them.

use std::collections::BTreeSet;
use std::fs;
use std::io::{ErrorKind, Write};
use std::net::TcpListener;
use std::process::{Command, Stdio};

use shoal_testkit::throttle::Throttle;
use shoal_testkit::{Server, TempDir};

use super::{Http, cluster, node, run};
use crate::harness::cluster::{Cluster, key_at};
use crate::harness::eventually;
use crate::harness::leases::{LONGEST_LEASE, MODERATE_LEASE};
use crate::security::tls::Authority;

pub(super) fn path(file: &str) -> String {
    format!("{}/{file}", env!("CARGO_MANIFEST_DIR"))
}

/// The words of `text` that look like names of metrics.
fn names(text: &str) -> BTreeSet<String> {
    let words = text.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
    let is_name =
        |word: &&str| (word.starts_with("redis_") || word.starts_with("shoal_")) && !word.ends_with('_');
    words.filter(is_name).filter(|word| *word != "redis_exporter").map(String::from).collect()
}

/// Runs promtool, which must find no fault.
pub(super) fn promtool(args: &[&str], input: &str) {
    let mut command = Command::new("promtool");
    command.args(args).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = match command.spawn() {
        Err(error) if error.kind() == ErrorKind::NotFound => return shoal_testkit::missing("promtool"),
        child => child.expect("promtool starts"),
    };
    child.stdin.take().expect("a pipe").write_all(input.as_bytes()).expect("written");
    let output = child.wait_with_output().expect("promtool ends");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&[output.stdout, output.stderr].concat()));
}

#[test]
fn the_metrics_count_what_clients_do() {
    let (node, http) = node(&["--cache", "pages", "db=1", "maxmemory=1mb", "--maxmemory", "1gb"]);
    run(
        &node,
        &[
            "SET a 1 EX 1000",
            "SET b 2",
            "GET a",
            "GET c",
            "SELECT 1",
            "SET p 1",
            "GET p",
            "DEBUG SLEEP 0.002",
        ],
    );
    node.connect().call(&["EVAL", r#"return redis.error_reply('A"\\}\255 b')"#, "0"]).expect("a reply");
    eventually("INFO answers", || http.metric("redis_up") == Some(1.0));
    for (series, value) in [
        (r#"redis_commands_total{cmd="set"}"#, 3),
        (r#"redis_db_keys{db="db0"}"#, 2),
        (r#"redis_db_keys_expiring{db="db0"}"#, 1),
        (r#"redis_db_keys{db="db2"}"#, 0),
        ("redis_keyspace_hits_total", 2),
        ("redis_keyspace_misses_total", 1),
        ("redis_memory_max_bytes", 1 << 30),
        ("redis_rdb_last_bgsave_status", 1),
        (r#"shoal_cache_hits_total{cache="pages"}"#, 1),
        (r#"shoal_cache_memory_max_bytes{cache="pages"}"#, 1 << 20),
        (r#"shoal_command_duration_seconds_count{cmd="get"}"#, 3),
        (r#"shoal_command_duration_seconds_bucket{cmd="debug",le="0.001"}"#, 0),
        (r#"shoal_command_duration_seconds_bucket{cmd="debug",le="+Inf"}"#, 1),
        ("redis_errors_total{err=\"A\\\"\\\\}\u{fffd}\"}", 1),
    ] {
        assert_eq!(http.metric(series), Some(f64::from(value)), "{series} in\n{}", http.get("/metrics").body);
    }
    promtool(&["check", "metrics"], &http.get("/metrics").body);
}

#[test]
fn the_metrics_that_alerts_dashboard_and_manual_name_exist() {
    let directives = [LONGEST_LEASE, "--cache", "pages", "db=1", "--appendonly", "yes"];
    let (cluster, [http, ..]) = cluster(&directives);
    run(&cluster.nodes[1], &[&format!("SET {} 1 EX 1000", key_at(&cluster.nodes[0], "key"))]);
    cluster.nodes[0].connect().line("GET").expect("an error");
    cluster
        .await_that("a request was forwarded", || http.metric("shoal_forwarded_requests_total") >= Some(1.0));

    // The metrics of certificates, of followers, of an import and of upstream servers exist only while they are in use.
    let mut follower = cluster.nodes[0].connect();
    follower.send(&["PSYNC", "?", "-1"]).expect("sent");
    let silent = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let source = silent.local_addr().expect("an address");
    let (authority, of_import) = (Authority::new("ca"), Http::at_free_port());
    let (certificate, key) = (authority.path("node.crt"), authority.path("node.key"));
    let own = ["--tls-client-cert-file", &certificate, "--tls-client-key-file", &key];
    let (importer, _) =
        authority.node(&[&own[..], &["--admin-port", &of_import.port(), "--maxmemory", "1gb"]].concat());
    run(&importer, &[&format!("REPLICAOF 127.0.0.1 {}", source.port())]);
    let (_warming, of_warming) =
        node(&["--upstream", "memcached", &source.to_string(), "--upstream-mode", "warm"]);

    let gateway = crate::cluster::gateways::gateway(&cluster, &[]);
    let _client = gateway.connect();
    let series = format!("shoal_gateway_clients{{gateway=\"{}\"}}", gateway.resp_addr());
    cluster.await_that("its client is counted", || http.metric(&series) == Some(1.0));
    assert_eq!(
        ["shoal_cluster_gateways", "redis_cluster_known_nodes"].map(|name| http.metric(name)),
        [Some(1.0), Some(3.0)]
    );
    assert_eq!(http.get("/api/cluster").json()["gateways"][0]["address"], gateway.resp_addr().to_string());

    let files = [
        "conf/prometheus-alerts.yml",
        "conf/grafana-dashboard.json",
        "docs/monitor.md",
        "tests/it/monitoring/admin_port/promised_metrics.txt",
    ];
    let named = names(&files.map(|file| fs::read_to_string(path(file)).expect(file)).join("\n"));
    assert!(named.len() > 50);
    let scrape = || [&http, &of_import, &of_warming].map(|http| http.get("/metrics").body);
    let missing = || named.difference(&names(&scrape().concat())).cloned().collect::<Vec<_>>();
    cluster.await_that(&format!("these exist: {:?}", missing()), || missing().is_empty());
    scrape().iter().for_each(|metrics| promtool(&["check", "metrics"], metrics));
}

#[test]
fn the_queries_of_the_dashboard_are_valid() {
    let dashboard = fs::read_to_string(path("conf/grafana-dashboard.json")).expect("readable");
    let dashboard: serde_json::Value = serde_json::from_str(&dashboard).expect("JSON");
    let panels = dashboard["panels"].as_array().expect("panels");
    let targets = panels.iter().filter_map(|panel| panel["targets"].as_array()).flatten();
    let queries =
        targets.map(|target| target["expr"].as_str().expect("a query").replace("$__rate_interval", "1m"));
    let rule = |(at, query)| serde_json::json!({ "record": format!("query{at}"), "expr": query });
    let rules: Vec<_> = queries.enumerate().map(rule).collect();
    assert!(rules.len() > 20);
    let dir = TempDir::new().expect("a directory");
    let file = dir.join("rules.yml").display().to_string();
    fs::write(&file, serde_json::json!({ "groups": [{ "name": "all", "rules": rules }] }).to_string())
        .expect("written");
    promtool(&["check", "rules", &file], "");
}

#[test]
fn prometheus_scrapes_a_node_as_a_user_with_one_right() {
    let (node, http) = node(&[]);
    run(
        &node,
        &["MSET a 1 b 2 c 3", "ACL SETUSER prometheus on >secret +info", "CONFIG SET requirepass other"],
    );
    let (dir, prometheus) = (TempDir::new().expect("a directory"), Http::at_free_port());
    let config = serde_json::json!({
        "rule_files": [path("conf/prometheus-alerts.yml")],
        "scrape_configs": [{
            "job_name": "shoal",
            "scrape_interval": "2s",
            "basic_auth": { "username": "prometheus", "password": "secret" },
            "static_configs": [{ "targets": [http.addr.to_string()] }],
        }],
    });
    fs::write(dir.join("prometheus.yml"), config.to_string()).expect("written");
    let mut command = Command::new("prometheus");
    command
        .arg("--config.file")
        .arg(dir.join("prometheus.yml"))
        .arg("--storage.tsdb.path")
        .arg(dir.join("data"));
    command.arg(format!("--web.listen-address={}", prometheus.addr)).stderr(Stdio::null());
    let _server = match Server::other(command, Some(prometheus.addr), None) {
        Err(error) if error.kind() == ErrorKind::NotFound => return shoal_testkit::missing("prometheus"),
        server => server.expect("prometheus starts"),
    };
    Cluster { nodes: vec![node] }.await_that("it has stored the number of keys", || {
        std::thread::sleep(std::time::Duration::from_millis(200));
        prometheus.get("/api/v1/query?query=sum(redis_db_keys)").body.contains(r#","3"]"#)
    });
}

mod long {
    use super::*;

    #[test]
    fn the_metrics_name_a_slow_node() {
        let (cluster, [http, ..]) = cluster(&[MODERATE_LEASE]);
        let of = |name: &str, at: usize| {
            http.metric(&format!("{name}{{member=\"{}\"}}", cluster.nodes[at].resp_addr()))
        };
        let _throttle = Throttle::with_period(vec![cluster.nodes[2].pid()], 0.2, 500);
        cluster.await_that("it is slow", || of("shoal_member_slow", 2) == Some(1.0));
        assert_eq!([1, 2].map(|at| of("shoal_member_on_probation", at)), [Some(0.0), Some(1.0)]);
    }
}
