//! A site and its database, deployed as plain manifests, come back together and on the images that wrote their data.

use crate::cluster::Cluster;
use crate::lab::{Lab, until_true};
use crate::machine::try_output;

const MANIFESTS: &str = include_str!("ways_back.yaml");
const PORT: u16 = 30080;

/// The database serves its file. Each version marks the data with its number, as a migration would.
const DATABASE: &str = "#!/bin/sh\ngrep -qxf /version /data/index.html || cat /version >>/data/index.html
exec httpd -f -h /data\n";
/// The site does not listen until it reaches its database.
const SITE: &str =
    "#!/bin/sh\nuntil timeout 5 wget -qO- $DATABASE; do sleep 1; done; exec httpd -f -h /www\n";
const PAGE: &str =
    "#!/bin/sh\necho Content-Type: text/plain; echo; echo $(cat /version; wget -qO- $DATABASE)\n";
const FIRST_PAGE: &str = "site-1 schema-1";
const MIGRATED_PAGE: &str = "site-2 schema-1 schema-2";

impl Lab<'_> {
    fn release_shop(&self, version: u8) {
        self.push("site", &format!("site-{version}"), SITE, PAGE);
        self.push("database", &format!("schema-{version}"), DATABASE, PAGE);
    }

    fn succeed(&self, line: &str) -> String {
        let printed = try_output(&mut self.isopod(line)).unwrap();
        println!("$ isopod {line}\n{printed}");
        printed
    }

    fn images_in(&self, namespace: &str) -> String {
        let images = "jsonpath={.items[*].spec.template.spec.containers[0].image}";
        self.cluster.kubectl(&format!("-n {namespace} get deployments,statefulsets -o {images}"))
    }
}

pub fn a_site_returns_with_its_database_and_their_images(cluster: &Cluster) {
    let lab = Lab::start(cluster);
    lab.release_shop(1);
    cluster.kubectl("create namespace shop");
    cluster.kubectl_with("-n shop apply --server-side -f -", MANIFESTS);
    until_true("the first page", || lab.page(PORT) == FIRST_PAGE);

    undo_of_the_site_brings_back_the_database(&lab);
    cluster.kubectl("-n shop create deployment retired --image registry.test/busybox:site --replicas 0");
    lab.succeed("backup create");
    restore_of_the_site_rolls_back_the_database(&lab);
    restore_of_the_site_creates_what_it_lacks_but_not_its_neighbour(&lab);

    for user in ["stays", "left"] {
        cluster.kubectl(&format!("-n shop create rolebinding {user} --clusterrole view --user {user}"));
    }
    lab.succeed("backup create");
    cluster.kubectl("-n shop delete rolebinding left");
    cluster.kubectl("delete namespace shop");
    lab.succeed("backup restore latest -n shop --yes");
    assert_eq!(
        cluster.kubectl("-n shop get rolebindings -o jsonpath={.items[*].metadata.name}").trim(),
        "stays"
    );
    assert_eq!(lab.images_in("shop"), "registry.test/busybox:site registry.test/busybox:database");

    lab.release_shop(2);
    a_namespace_and_its_copy_ignore_moved_tags(&lab);
    the_repeat_of_a_failed_restore_ignores_moved_tags(&lab);
    files_that_a_newer_image_has_migrated_keep_that_image(&lab);
    an_older_tag_stays_stopped_on_migrated_files(&lab);
    a_whole_cluster_ignores_moved_tags(&lab);
}

fn undo_of_the_site_brings_back_the_database(lab: &Lab<'_>) {
    lab.cluster.kubectl_with("-n shop delete -f -", MANIFESTS);

    let printed =
        crate::undo::undo(&lab.cluster.machine, &lab.cluster.kubeconfig(), "-n shop web --yes").unwrap();

    assert!(printed.contains("Restore web with db") && printed.ends_with("Done.\n"), "{printed}");
    assert_eq!(lab.page(PORT), FIRST_PAGE, "{printed}");

    let line = "-n shop deployment/web -o json";
    let history = crate::history::history(&lab.cluster.machine, &lab.cluster.kubeconfig(), line).unwrap();
    assert!(history.contains("\"undoesSince\""), "the undo's writes have its stamp: {history}");
}

fn restore_of_the_site_rolls_back_the_database(lab: &Lab<'_>) {
    lab.cluster.kubectl("-n shop exec db-0 -- cp /start /data/index.html");

    lab.succeed("backup restore latest web --yes");

    assert_eq!(lab.page(PORT), FIRST_PAGE);
}

fn restore_of_the_site_creates_what_it_lacks_but_not_its_neighbour(lab: &Lab<'_>) {
    lab.cluster.kubectl("-n shop exec db-0 -- cp /start /data/index.html");
    lab.cluster.kubectl("-n shop delete deployment/web deployment/retired service/db --cascade=foreground");

    let printed = lab.succeed("backup restore latest web --yes");

    assert!(printed.contains("create deployment/web") && printed.contains("create service/db"), "{printed}");
    assert_eq!(lab.page(PORT), FIRST_PAGE);
    assert_eq!(lab.cluster.kubectl("-n shop get deployments -o name").trim(), "deployment.apps/web");
}

fn a_namespace_and_its_copy_ignore_moved_tags(lab: &Lab<'_>) {
    lab.succeed("backup restore latest -n shop --into copy --yes");
    assert_eq!(lab.cluster.kubectl("-n copy exec db-0 -- cat /data/index.html").trim(), "schema-1");
    lab.cluster.kubectl("delete namespace copy");

    lab.cluster.kubectl("delete namespace shop");
    let printed = lab.succeed("backup restore latest -n shop --yes");

    assert!(printed.contains("because its tag has moved"), "{printed}");
    assert_eq!(lab.page(PORT), FIRST_PAGE);
    assert_eq!(lab.cluster.kubectl("get pods -A -l isopod.io/update -o name"), "");
}

fn the_repeat_of_a_failed_restore_ignores_moved_tags(lab: &Lab<'_>) {
    lab.cluster.kubectl("delete namespace shop");
    lab.cluster.kubectl("create namespace shop");
    lab.cluster
        .kubectl("-n shop create quota none --hard count/deployments.apps=0,count/statefulsets.apps=0");
    lab.cluster.kubectl("-n shop wait quota none --for jsonpath={.status.used}");

    let failure = try_output(&mut lab.isopod("backup restore latest -n shop --yes")).unwrap_err();
    assert!(failure.contains("some objects were not created"), "{failure}");

    lab.cluster.kubectl("-n shop delete quota none");
    lab.succeed("backup restore latest -n shop --yes");

    assert_eq!(lab.page(PORT), FIRST_PAGE);
}

fn files_that_a_newer_image_has_migrated_keep_that_image(lab: &Lab<'_>) {
    lab.cluster.kubectl_with("-n shop apply --server-side -f -", MANIFESTS);
    until_true("the new version", || lab.page(PORT) == MIGRATED_PAGE);

    lab.cluster.kubectl("-n shop delete deployment/web statefulset/db --cascade=foreground");
    lab.succeed("backup restore latest -n shop --yes");

    assert_eq!(lab.page(PORT), MIGRATED_PAGE);
}

fn an_older_tag_stays_stopped_on_migrated_files(lab: &Lab<'_>) {
    lab.cluster.kubectl("-n shop set image statefulset/db *=registry.test/busybox:newer");
    lab.cluster.kubectl("-n shop delete statefulset/db --cascade=foreground");

    let restore = "backup restore latest -n shop --yes --wait-timeout 0";
    let failure = try_output(&mut lab.isopod(restore)).unwrap_err();

    assert!(failure.contains("has not started statefulset/db"), "{failure}");
    assert_eq!(lab.cluster.kubectl("-n shop get statefulset/db -o jsonpath={.spec.replicas}"), "0");
}

fn a_whole_cluster_ignores_moved_tags(lab: &Lab<'_>) {
    let mut present = "node-1";
    for node in ["successor", "node-1"] {
        lab.succeed(&format!(
            "down --purge --force --yes --node-name {}",
            std::mem::replace(&mut present, node)
        ));
        lab.succeed(&format!("backup restore latest --yes --node-name {node} {}", lab.server_flags()));
        assert_eq!(lab.page(PORT), FIRST_PAGE);
    }

    // The pins are no obstacle to the owner's next deployment.
    lab.cluster.kubectl_with("-n shop apply --server-side -f -", MANIFESTS);
    until_true("the new version", || lab.page(PORT) == MIGRATED_PAGE);
}
