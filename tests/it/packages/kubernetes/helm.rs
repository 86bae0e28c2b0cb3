//! Runs `helm` and `kubectl`, which are never shown any other cluster than the test's own.

use std::fs;
use std::process::Command;

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};
use shoal_testkit::TempDir;
use shoal_testkit::server::free_port;
use yaml_rust2::{Yaml, YamlLoader};

use crate::packages::{ROOT, has};

/// What the tools log in with.
pub const TOKEN: &str = "test";

pub struct Helm {
    /// Holds `kubeconfig`, `values.yaml`, and what the tools would keep in a home directory.
    pub dir: TempDir,
    /// The port on loopback for the test's API server. Rendering needs none.
    pub port: u16,
}

impl Helm {
    /// `None` if it is not installed.
    pub fn new() -> Option<Helm> {
        if !has(&["helm"]) {
            return None;
        }
        let (dir, port) = (TempDir::new().expect("a directory"), free_port().expect("a free port"));
        let server =
            json!({"server": format!("https://127.0.0.1:{port}"), "certificate-authority": "ca.crt"});
        let config = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "test",
            "clusters": [{"name": "test", "cluster": server}],
            "users": [{"name": "test", "user": {"token": TOKEN}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test", "namespace": "default"}}],
        });
        fs::write(dir.join("kubeconfig"), config.to_string()).expect("written");
        std::os::unix::fs::symlink(format!("{ROOT}/conf"), dir.join("conf")).expect("a link");
        Some(Helm { dir, port })
    }

    /// The output of a shell script, or its errors.
    pub fn try_run(&self, script: &str) -> Result<String, String> {
        let mut command = Command::new("sh");
        // Other variables, too, can point these tools at a cluster.
        command.env_clear().env("PATH", std::env::var_os("PATH").unwrap_or_default());
        command.env("KUBECONFIG", self.dir.join("kubeconfig")).env("HOME", &*self.dir);
        let done = command.args(["-ec", script]).current_dir(&*self.dir).output().expect("a shell");
        let [output, errors] =
            [done.stdout, done.stderr].map(|text| String::from_utf8_lossy(&text).into_owned());
        if done.status.success() { Ok(output) } else { Err(output + &errors) }
    }

    #[track_caller]
    pub fn run(&self, script: &str) -> String {
        self.try_run(script).unwrap_or_else(|errors| panic!("{script}\n{errors}"))
    }

    /// Writes `values.yaml`.
    pub fn set(&self, values: &Value) {
        fs::write(self.dir.join("values.yaml"), values.to_string()).expect("written");
    }

    pub fn render(&self, values: &Value) -> Result<Objects, String> {
        self.set(values);
        let text = self.try_run("helm template shoal conf/chart -f values.yaml")?;
        Ok(Objects(YamlLoader::load_from_str(&text).expect("YAML")))
    }
}

/// What the chart renders.
pub struct Objects(Vec<Yaml>);

impl Objects {
    pub fn get(&self, kind: &str, name: &str) -> &Yaml {
        let is_it =
            |object: &&Yaml| word(&object["kind"]) == kind && word(&object["metadata"]["name"]) == name;
        self.0.iter().find(is_it).unwrap_or_else(|| panic!("no {kind} {name}"))
    }

    /// The specification of the StatefulSet.
    pub fn set(&self) -> &Yaml {
        &self.get("StatefulSet", "shoal")["spec"]
    }

    /// The names and contents of the files in a Secret.
    pub fn files(&self, secret: &str) -> Vec<(&str, Vec<u8>)> {
        let entries = |field: &str| self.get("Secret", secret)[field].as_hash().into_iter().flatten();
        let plain = entries("stringData").map(|(name, text)| (word(name), word(text).into()));
        let decode = |text| BASE64_STANDARD.decode(word(text)).expect("base64");
        plain.chain(entries("data").map(|(name, text)| (word(name), decode(text)))).collect()
    }
}

#[track_caller]
pub fn word(value: &Yaml) -> &str {
    value.as_str().expect("a text")
}

#[track_caller]
pub fn list(value: &Yaml) -> &[Yaml] {
    value.as_vec().expect("a list")
}

/// The item of a list that has this name.
#[track_caller]
pub fn named<'y>(items: &'y Yaml, name: &str) -> &'y Yaml {
    list(items).iter().find(|item| word(&item["name"]) == name).expect(name)
}

/// Values that turn on every part of the chart. The certificates are not real.
pub fn everything() -> Value {
    json!({
        "clusterSecret": "secret", "passwords": ["word"], "existingSecret": "shoal",
        "users": {"prometheus": {"passwords": ["scrape"], "rules": "+info"}},
        "caches": {"sessions": {"db": 62, "port": 6390, "memcached-port": 11212, "state-server-port": 42424}},
        "config": {"sentinel-port": 26379},
        "extraArgs": ["--cluster-announce-hostname=$(POD_NAME).example"],
        "persistence": {"appendonly": true, "save": "3600 1"},
        "tls": {"enabled": true, "authClients": true, "certificate": "a", "key": "b", "authority": "c"},
        "serviceMonitor": {"enabled": true, "labels": {"release": "1"}}, "alertRules": {"enabled": true},
        "gateway": {"sidecar": true, "daemonSet": true, "config": {"workers": 2}},
        "service": {"stateServer": true}, "networkPolicy": {"enabled": true},
        "nodeSelector": {"cache": "true"}, "tolerations": [{"operator": "Exists"}],
        "podLabels": {"team": "007"}, "podAnnotations": {"note": "a: \"b\""},
    })
}
