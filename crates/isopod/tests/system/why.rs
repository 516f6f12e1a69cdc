//! `isopod why` with real containers: its probes, and the real kubelet's messages.

use crate::cluster::{BUSYBOX, Cluster, Namespace, until};
use crate::kubectl::web;

const PODS: &str = "
apiVersion: v1
kind: Pod
metadata: {name: local, labels: {app: local}}
spec:
  terminationGracePeriodSeconds: 1
  containers: [{name: main, image: BUSYBOX, command: [httpd, -f, -p, '127.0.0.1:8000'], envFrom: [{configMapRef: {name: settings}}]}]
---
apiVersion: v1
kind: Pod
metadata: {name: bare, labels: {app: bare}}
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - name: main
      image: BUSYBOX
      command: [/bin/sh, -c, '/bin/httpd -p 127.0.0.1:8000 && exec /bin/httpd -f -p 3000']
      # As in an image without programs, exec finds none.
      env: [{name: PATH, value: /none}]
      ports: [{containerPort: 3000}]
---
apiVersion: v1
kind: Pod
metadata: {name: crash}
spec:
  containers: [{name: main, image: BUSYBOX, command: [sh, -c, 'echo no database; exit 3']}]
---
apiVersion: v1
kind: Pod
metadata: {name: command}
spec:
  containers: [{name: main, image: BUSYBOX, command: [serve]}]
---
apiVersion: v1
kind: Pod
metadata: {name: secret}
spec:
  containers: [{name: main, image: BUSYBOX, envFrom: [{secretRef: {name: db}}]}]
---
apiVersion: v1
kind: Pod
metadata: {name: volume}
spec:
  containers: [{name: main, image: BUSYBOX, volumeMounts: [{name: v, mountPath: /v}]}]
  volumes: [{name: v, configMap: {name: kube-root-ca.crt, items: [{key: absent, path: a}]}}]
---
apiVersion: v1
kind: Pod
metadata: {name: image}
spec:
  containers: [{name: main, image: '127.0.0.1:1/app:1'}]
---
apiVersion: v1
kind: Pod
metadata: {name: probe}
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - name: main
      image: BUSYBOX
      command: [httpd, -f, -p, '3000']
      readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 1}
---
apiVersion: v1
kind: Pod
metadata: {name: seen}
spec:
  terminationGracePeriodSeconds: 1
  volumes: [{name: device, hostPath: {path: /dev/loop-control}}]
  containers:
    - name: main
      image: BUSYBOX
      command: [sh, -c, 'ln -s /usr /out; echo /out/share/doc; exec sleep 9999', $(KEY)]
      envFrom: [{secretRef: {name: key}}]
      env: [{name: URL, value: 'app:$(KEY)'}]
      volumeMounts: [{name: device, mountPath: /dev/stick}]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: web}
spec:
  rules: [{host: why.localhost, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}]}}]
";

/// Names under `localhost` need no resolver.
fn sites(n: &Namespace<'_>, answers: &dyn Fn(&str, i32, &str)) {
    n.exec("local", "mkdir -p /tmp/site && cd /tmp/site && echo '<script src=/a.js></script>' >index.html && touch a.js && httpd -p 8001");
    n.kubectl("expose pod local --name=site --port=8001");
    n.kubectl("expose pod local --name=late --port=8002");
    n.kubectl("create secret generic users --from-literal=auth=ann:{PLAIN}secret");

    let cases = [
        ("sound", "/", "", 0, "style sheets load"),
        ("login", "/", "auth-type=basic auth-secret=users", 0, "a login is required"),
        ("moved", "/", "permanent-redirect=http://sound.localhost/", 0, "with 200 OK"),
        ("circle", "/", "permanent-redirect=http://circle.localhost/", 1, "The redirects never end"),
        ("prefix", "/app", "", 1, "passes /app on unchanged"),
        ("assets", "/app", "rewrite-target=/", 1, "needs /a.js, which is answered with 404"),
        ("rewrite", "/", "rewrite-target=/nowhere", 1, "changes the path by rewrite-target"),
        ("small", "/", "proxy-body-size=1", 0, "those above 1 get 413"),
    ];
    for (name, path, annotations, code, words) in cases {
        let annotations =
            annotations.split_whitespace().map(|one| format!("--annotation=ingress.isopod.local/{one}"));
        let annotations = annotations.collect::<Vec<_>>().join(" ");
        n.kubectl(&format!("create ingress {name} --rule={name}.localhost{path}*=site:8001 {annotations}"));
        answers(&format!("http://{name}.localhost{path}"), code, words);
    }
    answers("http://sound.localhost/ --no-probe", 3, "no request was sent");

    // The proxy's record: a failure is known without a probe, and forgotten without a request.
    let node = n.field("pod/local", "{.status.hostIP}");
    n.exec(
        "local",
        &format!("! wget -qO- --header 'Host: small.localhost' --post-data large http://{node}/"),
    );
    answers("http://small.localhost/", 1, "too large (413)");
    n.kubectl("create ingress late --rule=late.localhost/*=late:8002");
    answers("http://late.localhost/", 1, "502 Bad Gateway");
    answers("--no-probe", 1, "refuses connections");
    n.exec("local", "httpd -p 8002");
    answers("ingress/late --no-probe", 0, "is served");
}

fn reports(cluster: &Cluster, n: &Namespace<'_>) {
    n.kubectl("create role logs --verb=get --resource=pods/log");
    n.kubectl("create rolebinding logs --role=logs --user=reader");
    let report = |query: &str| {
        cluster.kubectl(&format!(
            "--as=reader get --raw /api/v1/namespaces/why/pods/seen/log?isopodReport={query}"
        ))
    };

    let container = report("container");
    assert!(
        container.contains(r#"{"secret":"key"}"#) && container.contains(r#""oomKills":0"#),
        "{container}"
    );
    assert!(!container.contains("hunter2"), "{container}");

    // Only the host has that directory.
    let file = report("file:/out/share/doc");
    assert!(file.contains("isDirectory") && !file.contains("/doc"), "{file}");
}

pub fn why_probes_pods_and_reads_the_kubelets_messages(cluster: &Cluster) {
    let n = web(cluster, "why");
    n.kubectl("create configmap settings --from-literal=MODE=old");
    n.kubectl("create secret generic key --from-literal=KEY=hunter2");
    n.apply(&PODS.replace("BUSYBOX", BUSYBOX));
    n.kubectl("expose deployment web --port=80");
    n.kubectl("expose pod local --port=8000");
    for (name, port) in [("bare", 3000), ("bare-local", 8000), ("bare-closed", 9000)] {
        n.kubectl(&format!("expose pod bare --name={name} --port={port}"));
    }
    let why = |question: &str| {
        let mut why = cluster.machine.command(crate::sandbox::isopod());
        why.args(["why", "-n", "why", "--kubeconfig"])
            .arg(cluster.kubeconfig())
            .args(question.split_whitespace());
        let output = why.output().expect("run isopod why");
        (output.status.code(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
    };
    let answers = |question: &str, code: i32, words: &str| {
        let mut last = String::new();
        until(&format!("isopod why {question} to say {words:?}"), || {
            let (got, text) = why(question);
            if text != last {
                println!("$ isopod why {question}\n{text}");
                last.clone_from(&text);
            }
            (got == Some(code) && text.contains(words)).then_some(())
        });
    };
    answers("http://why.localhost/", 0, "answers GET / with 200 OK");
    answers("http://why.localhost/absent", 1, "itself answers GET /absent with 404");
    answers("service/local", 1, "listen on 8000 only for localhost");
    answers("service/bare", 0, "The pods listen on 3000");
    answers("service/bare-local", 1, "listen on 8000 only for localhost");
    answers("service/bare-closed", 1, "targetPort 9000. They listen on 3000.");
    answers("--from local --to web:80", 0, "has connected to web:80");
    answers("--from local --to localhost:1", 1, "the connection is refused");
    answers("--from bare --to web:80", 0, "No real attempt");
    answers("--from bare --to web:80", 0, "web resolves to ");
    answers("seen", 1, "sees the device /dev/stick, but may not open it");
    reports(cluster, &n);
    answers("crash", 1, "| no database");
    answers("command", 1, "has no program \"serve\"");
    answers("secret -o json", 1, "\"cause\": \"missing-secret\"");
    answers("volume", 1, "has no key absent");
    answers("image", 1, "cannot reach registry 127.0.0.1:1");
    answers("probe", 1, "It listens on 3000.");
    answers("settings", 0, "ConfigMap why/settings is used by 1 pod");
    n.kubectl(r#"patch configmap settings -p {"data":{"MODE":"new"}}"#);
    answers("local", 1, "only for localhost");
    answers("settings", 0, "Note: Key MODE of ConfigMap why/settings changed after container main");
    answers("pod absent", 2, "Pod why/absent does not exist");
    sites(&n, &answers);

    n.kubectl(r#"patch service web -p {"spec":{"ports":[{"port":80,"targetPort":8080}]}}"#);
    answers("http://why.localhost/", 1, "do not listen on the Service's targetPort 8080. They listen on 80.");
    answers("http://why.localhost/", 1, "(kubectl-patch): targetPort 80 -> 8080");
    answers("service/web --no-probe", 3, "its pods declare 80");
    answers("", 1, "Affects Ingress why/web and Service why/web.");
    let status = crate::machine::output(&mut cluster.isopod("status", &[]));
    println!("{status}");
    assert!(status.contains("isopod why explains them"), "{status}");

    let checked =
        cluster.isopod("status", &[]).args(["--check", "-o", "json"]).output().expect("run isopod status");
    let status: serde_json::Value = serde_json::from_slice(&checked.stdout).expect("the status");
    assert!(checked.status.code() == Some(1) && status["health"]["verdict"] == "broken", "{status}");
    assert!(!status["health"].to_string().contains("could not be checked"), "{status}");
    cluster.kubectl("delete namespace why --wait=false");
}
