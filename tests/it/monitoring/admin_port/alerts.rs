//! The alert rules: against made-up series, against the manual, and against real nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use serde_json::json;
use shoal_testkit::TempDir;
use yaml_rust2::{Yaml, YamlLoader};

use super::metrics::{path, promtool};
use super::{Http, cluster, node, run};
use crate::harness::cluster::{Cluster, signal};
use crate::harness::leases::LONG_LEASE;

const RULES: &str = "conf/prometheus-alerts.yml";
const CASES: &str = "tests/it/monitoring/admin_port/alerts.yml";

fn read(file: &str) -> String {
    fs::read_to_string(path(file)).expect(file)
}

/// The items of the lists named `inner` in the list named `outer`.
fn items(file: &str, outer: &str, inner: &str) -> Vec<Yaml> {
    let all = YamlLoader::load_from_str(&read(file)).expect("YAML")[0][outer].clone();
    all.into_iter().flat_map(|one| one[inner].clone()).collect()
}

fn word(value: &Yaml) -> String {
    value.as_str().expect("a string").into()
}

/// The severity of each alert.
fn severities() -> BTreeMap<String, String> {
    let rules = items(RULES, "groups", "rules");
    let all: BTreeMap<_, _> =
        rules.iter().map(|rule| (word(&rule["alert"]), word(&rule["labels"]["severity"]))).collect();
    assert!(all.len() > 20 && all.len() == rules.len(), "each has a name of its own");
    all
}

/// The alerts that `text` names.
fn named(text: &str) -> impl Iterator<Item = String> {
    let is_alert = |word: &&str| word.starts_with("Shoal") && word.chars().all(char::is_alphabetic);
    text.split('`').filter(is_alert).map(String::from)
}

/// Checks at how many of the `nodes` each alert would fire if their metrics stayed as they are.
fn assert_firing(nodes: &[Http], expected: &[(&str, usize)]) {
    let mut series = Vec::new();
    for (instance, http) in nodes.iter().enumerate() {
        let mut scrapes = (0..20).map(|_| http.get("/metrics").body);
        let metrics = scrapes.find(|metrics| metrics.contains("\nredis_up 1")).expect("INFO answers");
        for line in metrics.lines().filter(|line| !line.starts_with('#')) {
            let (name, value) = line.rsplit_once(' ').expect("a sample");
            let (name, labels) = name.split_once('{').unwrap_or((name, "}"));
            let name = format!(r#"{name}{{job="shoal",instance="{instance}",{labels}"#);
            series.push(json!({ "series": name, "values": format!("{value}x20") }));
        }
    }
    let check = |(alert, count): &(&str, usize)| {
        let query = format!(r#"count(ALERTS{{alertname="{alert}",alertstate="firing"}}) or vector(0)"#);
        json!({ "expr": query, "eval_time": "20m", "exp_samples": [{ "labels": "{}", "value": count }] })
    };
    let checks: Vec<_> = expected.iter().map(check).collect();
    let case = json!({ "interval": "1m", "input_series": series, "promql_expr_test": checks });
    let dir = TempDir::new().expect("a directory");
    let file = dir.join("case.yml").display().to_string();
    fs::write(&file, json!({ "rule_files": [path(RULES)], "tests": [case] }).to_string()).expect("written");
    promtool(&["test", "rules", &file], "");
}

#[test]
fn every_rule_fires_in_one_case_and_is_silent_in_another() {
    let outcome =
        |case: &Yaml| (word(&case["alertname"]), case["exp_alerts"].as_vec().expect("a list").is_empty());
    let tested: BTreeSet<_> = items(CASES, "tests", "alert_rule_test").iter().map(outcome).collect();
    let wanted = severities().into_keys().flat_map(|alert| [(alert.clone(), false), (alert, true)]);
    assert_eq!(tested, wanted.collect());
    promtool(&["check", "rules", &path(RULES)], "");
    promtool(&["test", "rules", &path(CASES)], "");
}

#[test]
fn the_manual_has_every_alert_with_its_severity() {
    let manual = read("docs/monitor.md");
    let mut documented = Vec::new();
    // The heading above an alert is its severity.
    for section in manual.split("\n#") {
        let (heading, text) = section.split_once('\n').expect("a heading");
        let severity = heading.trim_start_matches(['#', ' ']).to_lowercase();
        documented.extend(named(text).map(|alert| (alert, severity.clone())));
    }
    documented.sort();
    assert_eq!(documented, Vec::from_iter(severities()));
}

/// An unused quota can make a node refuse writes at half of `maxmemory`, which needs a warning too.
#[test]
fn a_node_is_nearly_full_when_what_the_quotas_leave_is() {
    let (node, http) = node(&["--maxmemory", "100mb", "--cache", "pages", "db=1", "maxmemory=60mb"]);
    let http = [http];
    assert_firing(&http, &[("ShoalMemoryNearlyFull", 0), ("ShoalQuotaNearlyFull", 0)]);
    let mut client = node.connect();
    assert!(
        (0..100).any(|key| client.line(&format!("SETRANGE {key} 500000 x")).expect("a reply").is_error())
    );
    assert_firing(&http, &[("ShoalMemoryNearlyFull", 1)]);
    run(&node, &["CACHE SET pages maxmemory=1mb", "SELECT 1", "SETRANGE page 1000000 x"]);
    assert_firing(&http, &[("ShoalMemoryNearlyFull", 0), ("ShoalQuotaNearlyFull", 1)]);
}

mod long {
    use super::*;

    #[test]
    fn the_memory_that_is_said_to_be_at_risk_has_no_room_for_a_lost_nodes_copies() {
        let (mut cluster, all) = cluster(&[LONG_LEASE, "--maxmemory", "60mb"]);
        let mut client = cluster.nodes[0].connect();
        // A node that stalls may fail a request.
        let mut write = |cluster: &Cluster, keys: std::ops::Range<usize>| {
            for key in keys {
                let line = format!("SETRANGE key{key} 30000 x");
                cluster.await_that("it succeeds", || !client.line(&line).expect("a reply").is_error());
            }
        };
        // At a node, these take about 40 and 70 % of the memory.
        write(&cluster, 0..1000);
        assert_firing(&all, &[("ShoalMemoryAtRisk", 0)]);
        write(&cluster, 1000..1850);
        cluster.settle(3);
        assert_firing(&all, &[("ShoalMemoryAtRisk", 3), ("ShoalMemoryNearlyFull", 0)]);

        signal(&cluster.nodes.remove(2), "KILL");
        cluster.await_that("copies do not fit", || cluster.status().contains("no room"));
        for node in &cluster.nodes {
            run(node, &["CONFIG SET maxmemory 120mb"]);
        }
        cluster.settle(2);
    }
}
