//! What the chart makes of its values.

use std::fs;

use serde_json::json;
use yaml_rust2::YamlLoader;

use super::helm::{Helm, everything, list, named, word};
use crate::harness::asking::says;
use crate::harness::{self, text};
use crate::packages::ROOT;

/// `SHOAL_WRITE_CONF=1` writes the file anew, below its head.
#[test]
fn the_plain_manifest_is_what_the_chart_renders() {
    let Some(helm) = Helm::new() else { return };
    let path = format!("{ROOT}/conf/kubernetes.yaml");
    let present = fs::read_to_string(&path).expect("a file");
    let head = present.split("---\n").next().unwrap_or_default();
    let command =
        head.lines().find(|line| line.contains("helm template")).expect("the head names its command");
    // Versions of Helm differ in their empty lines.
    let rendered = helm.run(command.trim_start_matches('#')).replace("\n\n", "\n");
    if std::env::var_os("SHOAL_WRITE_CONF").is_some() {
        return fs::write(&path, format!("{head}{rendered}")).expect("written");
    }
    assert!(present[head.len()..] == rendered, "run this test with SHOAL_WRITE_CONF=1");
    assert!(
        rendered.contains(concat!("\"shoal:", env!("CARGO_PKG_VERSION"), "\"")),
        "appVersion is outdated"
    );
}

#[test]
fn the_chart_passes_the_lint_and_monitors_its_own_pods() {
    let Some(helm) = Helm::new() else { return };
    let objects = helm.render(&everything()).expect("valid");
    helm.run(
        "helm lint --strict conf/chart; helm package conf/chart; helm lint --strict *.tgz -f values.yaml",
    );
    let rules = fs::read_to_string(format!("{ROOT}/conf/prometheus-alerts.yml")).expect("a file");
    let expressions = |file: &yaml_rust2::Yaml| -> Vec<String> {
        let rules = file["groups"].clone().into_iter().flat_map(|group| group["rules"].clone());
        rules.map(|rule| format!("{:?} {:?}", rule["expr"], rule["annotations"]["summary"])).collect()
    };
    let rendered = expressions(&objects.get("PrometheusRule", "shoal")["spec"]);
    assert!(!rendered.is_empty());
    assert_eq!(rendered, expressions(&YamlLoader::load_from_str(&rules).expect("YAML")[0]));

    let (monitor, service) =
        (&objects.get("ServiceMonitor", "shoal")["spec"], objects.get("Service", "shoal-nodes"));
    assert_eq!(monitor["selector"]["matchLabels"], service["metadata"]["labels"]);
    let endpoint = &monitor["endpoints"][0];
    assert_eq!(named(&service["spec"]["ports"], word(&endpoint["port"]))["port"].as_i64(), Some(9121));
    let login = objects.files(word(&endpoint["basicAuth"]["password"]["name"]));
    assert_eq!(login, [("username", b"prometheus".into()), ("password", b"scrape".into())]);
}

#[test]
fn both_kinds_of_gateway_follow_a_cluster_with_the_secret_of_the_chart() {
    let Some(helm) = Helm::new() else { return };
    let gateways = json!({"sidecar": true, "daemonSet": true});
    let values = json!({"clusterSecret": "se cret", "passwords": ["word"], "gateway": gateways});
    let objects = helm.render(&values).expect("valid");
    let file = helm.dir.join("gateway.conf");
    fs::write(&file, &objects.files("shoal-gateway")[0].1).expect("written");
    let config = shoal::config::Config::load(&file).expect("valid");
    assert!(config.text(shoal::config::id::JOIN).starts_with("shoal-0.shoal-nodes:6379@16379 "));

    let node = harness::cluster::member_with(None, &["--cluster-secret", "se cret"]);
    let patch =
        YamlLoader::load_from_str(word(&objects.get("ConfigMap", "shoal-gateway")["data"]["sidecar"]));
    let (sidecar, daemon) = (&patch.expect("YAML")[0], objects.get("DaemonSet", "shoal-gateway"));
    for (owner, kind) in [(sidecar, "initContainers"), (daemon, "containers")] {
        let pod = &owner["spec"]["template"];
        assert_eq!(word(&pod["metadata"]["labels"]["shoal-gateway"]), "shoal");
        assert_eq!(
            word(&named(&pod["spec"]["volumes"], "shoal-config")["secret"]["secretName"]),
            "shoal-gateway"
        );
        let here = |arg| word(arg).replace("/etc/shoal-config/shoal.conf", &file.to_string_lossy());
        let args = list(&named(&pod["spec"][kind], "shoal-gateway")["args"]).iter().map(here);
        // The test has its own ports.
        let mut args = Vec::from_iter(args.filter(|arg| !arg.contains("port=")));
        args.push(format!("--join={}", node.resp_addr()));
        let gateway = harness::node(&Vec::from_iter(args.iter().map(String::as_str)));
        assert_eq!(says(&mut gateway.connect(), &format!("SET {kind} 1")), "+OK");
    }
    assert_eq!(says(&mut node.connect(), "DBSIZE"), ":2");
}

#[test]
fn values_reach_a_node_as_they_were_written() {
    const ODD: &str = " it's \"a\" \\n $(POD_IP) {{ x }} # é\u{2028}<no value>\t\nport 1 ";
    let Some(helm) = Helm::new() else { return };
    let values = json!({
        "clusterSecret": ODD, "passwords": [ODD, "007"],
        "users": {"a\"b": {"passwords": ["x"], "rules": ["~it's*", "(+get ~other)", "+set"]}},
        "caches": {"pages": {"db": 1, "maxmemory": 1_073_741_824, "ttl": "5m", "sliding": true}},
        "config": {
            "maxmemory": 123_456_789_012_u64, "region-auto": false, "tcp-keepalive": 0, "primaryauth": ODD,
            "sentinel-master-names": ["a", "b"], "maxmemory-policy": null,
        },
        "persistence": {"save": "900 1 60 10000000"},
    });
    let file = helm.dir.join("shoal.conf");
    fs::write(&file, &helm.render(&values).expect("valid").files("shoal-config")[0].1).expect("written");
    let node = harness::node(&["--include", &file.to_string_lossy()]);
    let mut client = node.connect();
    assert!(says(&mut client, "GET key").starts_with("-NOAUTH"));
    for password in [ODD, "007"] {
        assert_eq!(text(&client.call(&["AUTH", password]).expect("a reply")), "OK");
    }
    for (directive, value) in [
        ("primaryauth", ODD),
        ("maxmemory", "123456789012"),
        ("region-auto", "no"),
        ("tcp-keepalive", "0"),
        ("sentinel-master-names", "a b"),
        ("maxmemory-policy", "noeviction"),
        ("save", "900 1 60 10000000"),
        ("cache", "pages db=1 maxmemory=1gb ttl=5m sliding=yes"),
    ] {
        assert_eq!(text(&client.call(&["CONFIG", "GET", directive]).expect("a reply").items()[1]), value);
    }
    for request in [&["AUTH", "a\"b", "x"][..], &["SET", "it's", "1"], &["GET", "other"]] {
        assert!(!client.call(request).expect("a reply").is_error(), "{request:?}");
    }
    assert!(says(&mut client, "SET other 1").starts_with("-NOPERM"));
}

#[test]
fn mistakes_in_the_values_are_named() {
    let Some(helm) = Helm::new() else { return };
    for (field, value, complaint) in [
        ("replicas", json!(2), "replicas"),
        ("replica", json!(5), "replica"),
        ("clusterSecret", json!(""), "set clusterSecret"),
        ("passwords", json!([]), "set passwords"),
        ("passwords", json!([1234]), "string"),
        ("config", json!({"maxmemory": (1_u64 << 53) + 1}), "maxmemory"),
        ("config", json!({"port": 7000}), "remove config.port"),
        ("caches", json!({"pages": {"ttl": 5}}), "db"),
        ("caches", json!({"pages": {"db": 1, "port": 9121}}), "a port is used twice"),
        ("resources", json!({"limits": null}), "set resources.limits.memory"),
        ("tls", json!({"enabled": true}), "set tls.existingSecret"),
        ("serviceMonitor", json!({"enabled": true}), "give users.prometheus a password"),
    ] {
        let mut values = json!({"clusterSecret": "secret", "passwords": ["word"]});
        values[field] = value;
        let errors = helm.render(&values).err().unwrap_or_default();
        assert!(errors.contains(complaint), "{values}: {errors}");
    }
}

#[test]
fn pods_restart_for_their_files_and_not_for_their_number() {
    let Some(helm) = Helm::new() else { return };
    let template = |values| helm.render(&values).expect("valid").set()["template"].clone();
    let before = template(everything());
    for (path, value) in [("/clusterSecret", "x"), ("/passwords/0", "x"), ("/tls/certificate", "x")] {
        let mut values = everything();
        *values.pointer_mut(path).expect(path) = json!(value);
        assert_ne!(template(values), before, "{path}");
    }
    let mut values = everything();
    values["replicas"] = json!(5);
    assert_eq!(template(values), before);
}

/// That port has no password, so a LoadBalancer must not publish it along with the others.
#[test]
fn the_state_server_is_reached_only_if_asked() {
    let Some(helm) = Helm::new() else { return };
    let ports = |of: &yaml_rust2::Yaml| {
        Vec::from_iter(list(&of["ports"]).iter().filter_map(|it| it["port"].as_i64()))
    };
    for is_asked in [false, true] {
        let mut values = everything();
        let mut admitted = vec![vec![16379], vec![9121], vec![11212, 11443, 6390, 6380, 26379]];
        if is_asked {
            values["networkPolicy"]["stateServer"] = json!([{"ipBlock": {"cidr": "10.0.1.0/24"}}]);
            admitted.push(vec![42424]);
        } else {
            values["service"] = json!({"type": "LoadBalancer"});
        }
        let objects = helm.render(&values).expect("valid");
        assert_eq!(ports(&objects.get("Service", "shoal")["spec"]).contains(&42424), is_asked);
        let rules = list(&objects.get("NetworkPolicy", "shoal")["spec"]["ingress"]);
        assert_eq!(rules[0]["from"][0]["podSelector"], objects.set()["selector"]);
        assert_eq!(Vec::from_iter(rules[1..].iter().map(ports)), admitted);
    }
}

#[test]
fn keys_are_neither_evicted_nor_lost_in_a_restart_unless_the_values_say_so() {
    let Some(helm) = Helm::new() else { return };
    for (persistence, keeps) in [(json!({}), true), (json!({"appendonly": false}), false)] {
        let values =
            json!({"clusterSecret": "of the test", "passwords": ["word"], "persistence": persistence});
        let file = helm.dir.join("shoal.conf");
        fs::write(&file, &helm.render(&values).expect("valid").files("shoal-config")[0].1).expect("written");
        let config = shoal::config::Config::load(&file).expect("valid");
        let value = |name: &str| config.get(&[name.as_bytes()]).remove(0).1;
        assert_eq!(value("maxmemory-policy"), "noeviction");
        assert_eq!(value("appendonly") == "yes" || !value("save").is_empty(), keeps);
    }
}
