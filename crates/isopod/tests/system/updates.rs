//! Updates that fail. A shell script stands for an application with a database.

use fixtures::{Answer, Service};
use serde_json::{Value, json};

use crate::cluster::{Cluster, TIMEOUT};
use crate::compose_lab;
use crate::lab::{Lab, ask, until_true};
use crate::machine::{output, try_output};

/// The page shows the version, the schema that this container found at its start, and the files of the data.
const PAGE: &str =
    "#!/bin/sh\necho Content-Type: text/plain; echo; echo $(cat /version /tmp/found; ls /data)\n";
const SERVES: &str =
    "#!/bin/sh\ncd /data; [ -e schema ] || { echo 1 >schema; touch posts; }; cp schema /tmp/found
exec httpd -f -h /www\n";
/// As `SERVES`, and it makes a last write when it is stopped.
const SAYS_GOODBYE: &str =
    "#!/bin/sh\ncd /data; [ -e schema ] || { echo 1 >schema; touch posts; }; cp schema /tmp/found
trap 'touch goodbye; exit' TERM; httpd -f -h /www & wait\n";
const CRASHES: &str = "#!/bin/sh\necho no such column; exit 1\n";
/// It writes until its last moment.
const MIGRATES: &str = "#!/bin/sh\ncd /data; echo 2 >schema; rm -f posts; httpd -h /www
while :; do touch migrated; sleep 0.1; done\n";
const ERROR_PAGE: &str = "#!/bin/sh\necho 'HTTP/1.0 500 Internal Server Error'; echo\n";

impl Lab<'_> {
    fn release(&self, tag: &str, version: &str, start: &str) {
        self.push(tag, version, start, if start == MIGRATES { ERROR_PAGE } else { PAGE });
    }

    fn undo(&self, namespace: &str, name: &str) {
        let mut undo = self.cluster.machine.command(crate::sandbox::isopod());
        undo.env("KUBECONFIG", self.cluster.kubeconfig()).env("ISOPOD_RUN_DIR", self.cluster.run_dir());
        undo.env("ISOPOD_DATA_DIR", self.cluster.data_dir());
        try_output(undo.args(["undo", name, "-n", namespace, "--yes"])).unwrap();
    }

    /// Returns all that a failed command has printed.
    fn update(&self, arguments: &str) -> Result<String, String> {
        let outcome = try_output(&mut self.isopod(&format!("update {arguments} --yes --watch 3s")));
        println!("{}", outcome.as_ref().unwrap_or_else(|failure| failure));
        outcome
    }
}

pub fn failed_ones_are_taken_back_with_their_data(cluster: &Cluster) {
    let lab = Lab::start(cluster);
    of_a_compose_project(&lab);
    of_a_project_with_a_migration(&lab);
    of_manifests(&lab);

    // The backups before updates are of one application each.
    let refusal = try_output(&mut lab.isopod("backup restore latest --yes")).unwrap_err();
    assert!(refusal.contains("no backup of a whole cluster"), "{refusal}");
}

pub fn data_returns_from_a_copy_on_the_node(cluster: &Cluster) {
    let lab = Lab::start_without_backups(cluster);
    let project = json!({"name": "blog", "networks": {"default": {"name": "blog_default"}},
        "volumes": {"data": {"name": "blog_data"}}, "services": {"web": {
        "image": "registry.test/busybox", "command": ["/start"], "restart": "always", "stop_grace_period": "5s",
        "networks": {"default": null}, "ports": [{"target": 80, "published": "8081"}],
        "volumes": [{"type": "volume", "source": "data", "target": "/data"}]}}});
    let migrates = "#!/bin/sh\ncd /data; echo 2 >schema; rm -f posts; touch migrated; cp schema /tmp/found";
    lab.release("latest", "first", SAYS_GOODBYE);
    compose_lab::run(cluster, &project, &["up", "--pull", "always"]).unwrap();
    until_true("the first page", || lab.page(8081) == "first 1 posts schema");

    lab.release("latest", "bad", &format!("{migrates}; exit 1\n"));
    let failure = lab.update("blog --wait-timeout 15s").unwrap_err();
    assert!(failure.contains("blog answers on the old images with the data"), "{failure}");
    assert_eq!(lab.page(8081), "first 1 goodbye posts schema");

    lab.release("latest", "good", &format!("{migrates}; exec httpd -f -h /www\n"));
    lab.update("blog").unwrap();
    let trash = lab.program(crate::sandbox::isopod(), "trash list").unwrap();
    assert_eq!([".copy1", "pvc-replaced-"].map(|name| trash.matches(name).count()), [1, 1], "{trash}");

    lab.undo("blog", "blog");
    assert_eq!(lab.page(8081), "first 1 goodbye posts schema");
}

pub fn undecided_ones_keep_their_release(cluster: &Cluster) {
    let lab = Lab::start(cluster);
    let project = json!({"name": "blog", "networks": {"default": {"name": "blog_default"}},
        "volumes": {"data": {"name": "blog_data"}}, "services": {"web": {
        "image": "registry.test/busybox", "command": ["/start"], "restart": "always", "stop_grace_period": "1s",
        "networks": {"default": null}, "ports": [{"target": 80, "published": "8081"}],
        "volumes": [{"type": "volume", "source": "data", "target": "/data"}]}}});
    let release = |version: &str, start: &str| {
        lab.release("latest", version, &format!("#!/bin/sh\n{start}\nexec httpd -f -h /www\n"));
    };
    let holds_data = "exec 3>>/data/posts";
    release("first", holds_data);
    compose_lab::run(cluster, &project, &["up", "--pull", "always"]).unwrap();

    release("empty", "exec 3>>/tmp/posts");
    let said = lab.update("blog").unwrap_err();
    assert!(said.contains("exit status: 3") && said.contains("nothing uses data any more"), "{said}");
    assert_eq!(lab.page(8081), "empty posts");

    release("slow", "until [ -e /data/done ]; do date >>/data/posts; sleep 1; done");
    let said = lab.update("blog --wait-timeout 20s").unwrap_err();
    assert!(said.contains("exit status: 3") && said.contains("writes to /data"), "{said}");
    cluster.kubectl("exec -n blog statefulset/web -- touch /data/done");
    until_true("the end of the migration", || lab.page(8081) == "slow done posts");

    // Without saved data, the old image does not return.
    lab.release("latest", "bad", CRASHES);
    let said = lab.update("blog --no-backup --wait-timeout 15s").unwrap_err();
    assert!(said.contains("exit status: 1") && said.contains("blog keeps the new images"), "{said}");
}

pub fn nightly_ones_post_their_outcomes(cluster: &Cluster) {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let (sender, messages) = std::sync::mpsc::channel();
    let handle = runtime.handle().clone();
    let receiver = cluster.machine.run(move || {
        let _entered = handle.enter();
        Service::outside(move |request| {
            let _ = sender.send(request.json()["text"].to_string());
            Answer::code(200)
        })
    });
    let expect_notice = |parts: &[&str]| {
        let mut texts = std::iter::repeat_with(|| messages.recv_timeout(TIMEOUT).expect("a notification"));
        let text = texts.find(|text| !text.contains("Broken: ") && !text.contains("Resolved: ")).unwrap();
        println!("{text}");
        assert!(parts.iter().all(|part| text.contains(part)) && !text.contains("no such column"));
    };

    let lab = Lab::start(cluster);
    output(&mut lab.isopod(&format!("up --restart --notify-url {} --notify-after 30s", receiver.url)));
    let sleeps = "#!/bin/sh\ntrap exit TERM; sleep 1000 & wait\n";
    lab.release("1", "1.0", sleeps);
    cluster.kubectl("create deployment wiki --image registry.test/busybox:1 -- /start");
    cluster.kubectl("rollout status deployment/wiki");

    // A check marks and announces what waits, and is no change.
    let isopod = |line: &str| lab.program(crate::sandbox::isopod(), line).unwrap();
    let expect_output = |line: &str, parts: &[&str]| {
        let said = isopod(line);
        assert!(parts.iter().all(|part| said.contains(part)), "{parts:?}");
    };
    lab.release("1", "1.1", sleeps);
    for tag in ["2", "3-rc1", "20270101"] {
        lab.release(tag, "2.0", sleeps);
    }
    expect_output(
        "update",
        &["newer: 1.0 -> 1.1", "newer tags: 2 (major)\n", "busybox=registry.test/busybox:2"],
    );
    expect_notice(&[
        "new versions",
        "default/wiki: registry.test/busybox:1 can be updated to 1.1, 2 (major)",
    ]);
    assert!(!isopod("history -n default").contains("isopod-image-versions"));

    cluster.kubectl("create rolebinding viewer --clusterrole view --user viewer");
    cluster.kubectl("get configmap isopod-image-versions --as viewer");
    expect_output("applications", &["busybox 1.0 -> 1.1 or 2"]);

    // The newer tag is neither installed nor announced again.
    let said = lab.update("--all").unwrap();
    assert!(said.matches("from 1.0 to 1.1").count() == 2 && said.contains("1 with newer tags"), "{said}");
    expect_notice(&["default/wiki is updated", "from 1.0 to 1.1"]);
    expect_output("applications", &["busybox 1.1 -> 2"]);
    expect_output(
        "history wiki",
        &["update to registry.test/busybox:1 (1.1)", "-> registry.test/busybox:1 (1.1)"],
    );
    expect_output(
        "undo wiki --dry-run",
        &["- registry.test/busybox:1 (1.1)", "+ registry.test/busybox:1 (1.0)"],
    );

    lab.release("1", "1.2", CRASHES);
    lab.update("--all --wait-timeout 30s").unwrap_err();
    expect_notice(&["was undone", "from 1.1 to 1.2"]);

    cluster.kubectl("scale deployment wiki --replicas 0");
    cluster.kubectl("wait --for delete pods -l app=wiki --timeout 90s");
    lab.release("1", "1.3", sleeps);
    assert!(lab.update("--all").unwrap().contains("default/wiki is skipped"));
    expect_notice(&["new versions", "busybox:1 can be updated to 1.3\\n"]);

    // This ends the registry.
    let mut update = lab.isopod("update --all --yes");
    let mut applications = cluster.machine.command(crate::sandbox::isopod());
    applications.env("KUBECONFIG", cluster.kubeconfig()).arg("applications");
    drop(lab);
    assert!(try_output(&mut update).unwrap_err().contains("default/wiki could not be checked"));
    expect_notice(&["could not check for updates", "default/wiki"]);

    // A result about another tag marks nothing.
    let mut is_marked = || output(&mut applications).contains(" -> ");
    assert!(is_marked());
    cluster.kubectl("set image deployment/wiki busybox=registry.test/busybox:2");
    assert!(!is_marked());
}

fn of_a_compose_project(lab: &Lab<'_>) {
    let project = json!({"name": "blog", "networks": {"default": {"name": "blog_default"}},
        "volumes": {"db_data": {"name": "blog_db_data"}}, "services": {"web": {
        "image": "registry.test/busybox", "command": ["/start"], "restart": "always", "stop_grace_period": "1s",
        "networks": {"default": null}, "ports": [{"target": 80, "published": "8081"}],
        "volumes": [{"type": "volume", "source": "db_data", "target": "/data"}]}}});
    let compose = |arguments: &[&str]| compose_lab::run(lab.cluster, &project, arguments).unwrap();
    lab.release("latest", "first", SERVES);
    compose(&["up", "--pull", "always"]);
    until_true("the first page", || lab.page(8081) == "first 1 posts schema");

    // An image that was pulled before an update does not replace the update's.
    lab.release("latest", "pulled", SERVES);
    compose(&["pull"]);
    lab.release("latest", "updated", SERVES);
    lab.update("blog").unwrap();
    assert!(compose(&["up"]).contains("web: unchanged"));

    // What returns is the last good update, and not the file's image.
    lab.release("latest", "second", SERVES);
    lab.update("blog").unwrap();

    for (start, symptom) in [(CRASHES, "exits with code 1"), (MIGRATES, "500")] {
        lab.release("latest", "bad", start);
        let failure = lab.update("blog --wait-timeout 30s").unwrap_err();
        assert!(
            failure.contains(symptom) && failure.contains("blog answers on the old images with the data")
        );
        assert_eq!(lab.page(8081), "second 1 posts schema");
    }

    // The second up no longer finds the first image in the project's settings.
    for _ in 0..2 {
        assert!(compose(&["up"]).contains("web: unchanged"));
        assert_eq!(lab.page(8081), "second 1 posts schema");
    }
}

/// The service `migrate` runs the image of `web` once, and appends its version to the schema. It also notes there if
/// `web` has been serving meanwhile.
fn of_a_project_with_a_migration(lab: &Lab<'_>) {
    let service = |argument: &str| {
        json!({"image": "registry.test/busybox:shop", "command": ["/start", argument], "stop_grace_period": "1s",
            "networks": {"default": null}, "volumes": [{"type": "volume", "source": "data", "target": "/data"}]})
    };
    let mut web = service("serve");
    web["ports"] = json!([{"target": 80, "published": "8082"}]);
    web["depends_on"] = json!({"migrate": {"condition": "service_completed_successfully"}});
    let project = json!({"name": "shop", "networks": {"default": {"name": "shop_default"}},
        "volumes": {"data": {"name": "shop_data"}}, "services": {"migrate": service("migrate"), "web": web}});
    let compose = |arguments: &[&str]| compose_lab::run(lab.cluster, &project, arguments).unwrap();
    let release = |version: &str, exit_code: u8| {
        let start = format!(
            "#!/bin/sh\ncd /data\nif [ $1 = serve ]; then cp schema /tmp/found; touch .serving
            trap 'rm .serving; exit' TERM; httpd -f -h /www & wait; fi
            sleep 2; [ -e .serving ] && echo disturbed >>schema; echo {version} >>schema; echo migrated to {version}; exit {exit_code}\n"
        );
        lab.release("shop", version, &start);
    };

    release("one", 0);
    compose(&["up", "--pull", "always"]);
    release("two", 0);
    lab.update("shop").unwrap();
    assert_eq!(lab.page(8082), "two one two schema");

    // Its data returns, and the old migration does not run again.
    release("bad", 1);
    let failure = lab.update("shop").unwrap_err();
    assert!(
        failure.contains("job/migrate has failed")
            && failure.contains("answers on the old images with the data")
    );
    assert_eq!(lab.page(8082), "two one two schema");

    // An undo takes back the Job together with the service and the data, so the next up runs the old migration.
    release("three", 0);
    lab.update("shop").unwrap();
    lab.undo("shop", "shop");
    until_true("the old page", || lab.page(8082) == "two one two schema");
    assert!(compose(&["up"]).contains("web: unchanged"));
    assert_eq!(lab.cluster.kubectl("logs -n shop job/migrate").trim(), "migrated to two");
}

/// A rolling update, whose command is killed. Its rollback keeps the last write of the old version.
fn of_manifests(lab: &Lab<'_>) {
    let labels = json!({"app": "wiki"});
    let container = json!({"name": "main", "image": "registry.test/busybox:wiki", "imagePullPolicy": "Always",
        "command": ["/start"], "volumeMounts": [{"name": "data", "mountPath": "/data"}]});
    let pod = json!({"containers": [container], "terminationGracePeriodSeconds": 1,
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "wiki"}}]});
    let object = |version: &str, kind: &str, spec: Value| json!({"apiVersion": version, "kind": kind, "metadata": {"name": "wiki"}, "spec": spec});

    lab.release("wiki", "first", SAYS_GOODBYE);
    for object in [
        object(
            "v1",
            "PersistentVolumeClaim",
            json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}),
        ),
        object(
            "v1",
            "Service",
            json!({"type": "NodePort", "selector": labels, "ports": [{"port": 80, "nodePort": 30080}]}),
        ),
        object(
            "apps/v1",
            "Deployment",
            json!({"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}}),
        ),
    ] {
        lab.cluster.apply(&object.to_string());
    }
    until_true("the first page", || lab.page(30080) == "first 1 posts schema");

    lab.release("wiki", "bad", MIGRATES);
    let is_called_unfinished = || {
        let said = lab.program(crate::sandbox::isopod(), "why -o json");
        said.unwrap_or_else(|failure| failure).contains("unfinished-update")
    };
    let kill_after_migration = |line: &str| {
        let mut killed = lab.isopod(line).spawn().unwrap();
        until_true("the migration", || {
            ask(&format!("-i http://{}:30080/", lab.cluster.machine.address)).contains(" 500 ")
        });
        assert!(lab.update("wiki").unwrap_err().contains("another update is running"));
        assert!(!is_called_unfinished());

        killed.kill().unwrap();
        killed.wait().unwrap();
        assert!(is_called_unfinished());
    };
    kill_after_migration("update wiki --yes");

    let failure = lab.update("wiki --wait-timeout 30s").unwrap_err();
    assert!(
        failure.contains("Continue the interrupted update")
            && failure.contains("wiki answers on the old images")
    );
    assert_eq!(lab.page(30080), "first 1 goodbye posts schema");

    // An undo ends the update too, so that no advice can install its image again.
    kill_after_migration("update wiki --retry --yes");
    lab.undo("default", "wiki");
    assert_eq!(lab.page(30080), "first 1 goodbye posts schema");
    assert!(!is_called_unfinished());
    until_true("the end of the pods that pulled", || {
        lab.cluster.kubectl("get pods -A -l isopod.io/update -o name").is_empty()
    });
}
