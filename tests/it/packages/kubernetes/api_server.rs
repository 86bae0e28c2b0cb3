//! The chart and the commands of its manual at a real API server, whose controllers make pods and claims. No pod runs.

use std::fs::{self, File};
use std::process::Command;

use serde_json::{Value, json};
use shoal_testkit::Server;
use shoal_testkit::server::free_port;

use super::helm::{Helm, TOKEN, everything};
use crate::packages::{await_text, has};
use crate::security::tls::Authority;

const MANUAL: &str = include_str!("../../../../docs/kubernetes.md");
const UPGRADE: &str = "helm upgrade shoal conf/chart -f values.yaml";

/// The first block of commands under a heading of the manual.
fn commands(heading: &str) -> &'static str {
    MANUAL.split_once(&format!("# {heading}\n")).expect(heading).1.split("```").nth(1).expect("a block")
}

/// etcd, an API server and its controllers, on loopback.
struct Kubernetes {
    servers: Vec<Server>,
    helm: Helm,
}

impl Kubernetes {
    fn start() -> Option<Kubernetes> {
        let helm =
            Helm::new().filter(|_| has(&["etcd", "kube-apiserver", "kube-controller-manager", "kubectl"]))?;
        let authority = Authority::new("kubernetes");
        authority.sign("server");
        for file in ["ca.crt", "server.crt", "server.key"] {
            fs::copy(authority.path(file), helm.dir.join(file)).expect("copied");
        }
        fs::write(helm.dir.join("tokens"), format!("{TOKEN},admin,1,system:masters\n")).expect("written");
        let [clients, peers] =
            [(); 2].map(|()| format!("http://127.0.0.1:{}", free_port().expect("a free port")));
        let (dir, port) = (helm.dir.display().to_string(), helm.port);
        let mut this = Kubernetes { servers: Vec::new(), helm };
        this.spawn(&format!(
            "etcd --listen-client-urls={clients} --advertise-client-urls={clients} --listen-peer-urls={peers} \
             --initial-advertise-peer-urls={peers} --initial-cluster=default={peers} --unsafe-no-fsync"
        ));
        this.spawn(&format!(
            "kube-apiserver --etcd-servers={clients} --bind-address=127.0.0.1 --advertise-address=127.0.0.1 \
             --secure-port={port} --endpoint-reconciler-type=none --service-cluster-ip-range=192.0.2.0/24 \
             --tls-cert-file={dir}/server.crt --tls-private-key-file={dir}/server.key --token-auth-file={dir}/tokens \
             --service-account-issuer=test --service-account-key-file={dir}/server.crt \
             --service-account-signing-key-file={dir}/server.key --disable-admission-plugins=ServiceAccount"
        ));
        this.await_output(
            "kubectl get --raw /readyz; kubectl get namespace default -o name",
            "oknamespace/default",
        );
        this.create(&surroundings());
        this.helm.run("kubectl label namespace default pod-security.kubernetes.io/enforce=restricted");
        this.spawn(&format!(
            "kube-controller-manager --kubeconfig={dir}/kubeconfig --secure-port=0 --leader-elect=false \
             --controllers=statefulset,garbagecollector,persistentvolume-binder"
        ));
        Some(this)
    }

    fn spawn(&mut self, line: &str) {
        let mut words = line.split(' ');
        let mut command = Command::new(words.next().expect("a program"));
        let log = File::options().create(true).append(true).open(self.helm.dir.join("log")).expect("a file");
        command.args(words).stderr(log);
        self.servers.push(Server::other(command, None, None).expect("it starts"));
    }

    fn create(&self, objects: &[Value]) {
        let list = json!({"apiVersion": "v1", "kind": "List", "items": objects});
        fs::write(self.helm.dir.join("objects.json"), list.to_string()).expect("written");
        self.helm.run("kubectl create -f objects.json");
    }

    fn await_output(&self, script: &str, wanted: &str) {
        await_text(&format!("<{wanted}>"), || {
            let output = self.helm.try_run(script).unwrap_or_else(|errors| errors);
            format!("{}\n{script}: <{}>", self.helm.run("tail -n 20 log"), output.trim())
        });
    }

    /// Waits until there are so many objects of a `kind`, and `field` has this `value` in each.
    fn await_all(&self, count: usize, kind: &str, field: &str, value: &str) {
        self.await_output(&fields(kind, field), &vec![value; count].join(" "));
    }
}

fn fields(kind: &str, field: &str) -> String {
    format!("kubectl get {kind} -o 'jsonpath={{.items[*].{field}}}'")
}

/// What the chart expects of a cluster: volumes that can grow, and the kinds of the Prometheus Operator.
fn surroundings() -> Vec<Value> {
    let class = json!({
        "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "provisioner": "test", "allowVolumeExpansion": true,
        "metadata": {"name": "disk", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
    });
    let volumes = ["a", "b", "c"].map(|name| {
        json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": {
            "storageClassName": "disk", "capacity": {"storage": "10Gi"}, "accessModes": ["ReadWriteOnce"],
            "csi": {"driver": "test", "volumeHandle": name},
        }})
    });
    let kinds = ["ServiceMonitor", "PrometheusRule"].map(|kind| {
        let (plural, group) = (kind.to_lowercase() + "s", "monitoring.coreos.com");
        let schema =
            json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
        json!({
            "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
            "metadata": {"name": format!("{plural}.{group}")},
            "spec": {
                "group": group, "scope": "Namespaced", "names": {"kind": kind, "plural": plural},
                "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
            },
        })
    });
    [&[class][..], &volumes, &kinds].concat()
}

#[test]
fn a_release_is_installed_enlarged_and_upgraded_as_the_manual_says() {
    const SIZE: &str = "spec.resources.requests.storage";
    const OWNER: &str = "metadata.ownerReferences[0].uid";
    let Some(kubernetes) = Kubernetes::start() else { return };
    let helm = &kubernetes.helm;
    helm.run(commands("Install"));
    kubernetes.await_all(3, "pods", "status.phase", "Pending");
    kubernetes.await_all(3, "pvc", "status.phase", "Bound");
    let pods = helm.run(&fields("pods", "metadata.uid"));

    helm.run("echo 'persistence: {size: 20Gi}' >> values.yaml");
    // Whoever tries the obvious way first can still follow the manual.
    assert!(helm.try_run(UPGRADE).is_err_and(|errors| errors.contains("Forbidden")));
    helm.run(commands("Larger volumes"));
    helm.run(&format!("{UPGRADE} --set replicas=5"));
    kubernetes.await_all(5, "pvc", SIZE, "20Gi");
    kubernetes.await_all(5, "pods", OWNER, &helm.run(&fields("statefulsets", "metadata.uid")));
    assert!(helm.run(&fields("pods", "metadata.uid")).starts_with(&pods), "pods were replaced");
    kubernetes.await_all(1, "statefulsets", "status.updatedReplicas", "5");

    helm.set(&everything());
    helm.run(&format!(
        "{UPGRADE} --set persistence.size=20Gi; kubectl get servicemonitor/shoal prometheusrule/shoal"
    ));
    kubernetes.await_all(1, "pods --field-selector metadata.name=shoal-2", "metadata.labels.team", "007");
    helm.run("helm uninstall shoal");
    kubernetes.await_all(0, "statefulsets,pods", "kind", "");

    let enlarged = include_str!("before-chart.yaml").replace("storage: 1Gi", "storage: 10Gi");
    fs::write(helm.dir.join("before.yaml"), enlarged).expect("written");
    helm.run("kubectl apply -f before.yaml; kubectl apply --dry-run=server -f conf/kubernetes.yaml");
    let set = helm.run(&fields("statefulsets", "metadata.uid"));
    helm.set(&json!({"existingSecret": "shoal", "requireZones": true}));
    helm.run(commands("From the manifest to Helm"));
    helm.run(&format!("{UPGRADE} --set replicas=4 --set image.tag=next"));
    kubernetes.await_all(4, "pods", OWNER, &set);
}
