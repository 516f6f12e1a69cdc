//! A Service and an Ingress that stop leading to their application.

use crate::cluster::{BUSYBOX, Cluster, until};
use crate::history::{history, user_with_role};
use crate::machine::output;
use crate::undo::undo;

const SITE: &str = "---
{apiVersion: apps/v1, kind: Deployment, metadata: {name: shop}, spec: {selector: {matchLabels: {app: shop}},
  template: {metadata: {labels: {app: shop}}, spec: {terminationGracePeriodSeconds: 1, containers: [
    {name: a, image: 'IMAGE', command: [sh, -c, 'echo shop >/index.html; exec httpd -f -p 8080 -h /']}]}}}}
---
{apiVersion: v1, kind: Service, metadata: {name: till}, spec: {selector: {app: shop}, ports: [{port: 8080}]}}";

pub fn stay_with_their_application_while_broken(cluster: &Cluster) {
    let home = cluster.namespace("links");
    let viewer = user_with_role(&home, "links-viewer", "view");
    let shows = |status: &str| {
        until(status, || {
            let mut isopod = cluster.machine.command(crate::sandbox::isopod());
            let table = output(isopod.args(["applications", "-n", "links", "--kubeconfig"]).arg(&viewer));
            table.contains(status).then_some(())
        });
    };
    home.apply(&SITE.replace("IMAGE", BUSYBOX));
    home.kubectl("create ingress door --rule links.test/*=till:8080");
    shows("Answers");

    home.kubectl("set selector service till app=shpo");
    shows("No answer");
    let changes = history(&cluster.machine, &cluster.kubeconfig(), "-n links shop").unwrap();
    assert!(changes.contains("shpo"), "{changes}");

    undo(&cluster.machine, &cluster.kubeconfig(), "-n links shop --yes").unwrap();
    shows("Answers");
    until("the record to go", || {
        (!home.kubectl("get configmaps").contains("isopod-broken-links")).then_some(())
    });
}
