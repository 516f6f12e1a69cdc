//! What must hold for the owner after a fault. Nothing here mends anything.
//!
//! - Every application answers, in its latest version. The CronJob runs again, though a sequence waits for that
//!   only at its end.
//! - Every acknowledged row and file is there.
//! - No volume had two writers at once.

use jiff::Timestamp;
use serde_json::Value;

use super::record::ask_notes;
use super::{EXAMPLE, HELM_CHARTS, Owner, PHOTOS, SITE, WIKI, page};
use crate::api::{self, is_ready};
use crate::cluster::Cluster;
use crate::waiting::until;

const PODS: &str = "/api/v1/namespaces/home/pods";

impl Owner {
    /// Every application answers in its latest version, has all that it acknowledged, and never ran twice at once.
    pub fn judge_answers(&self) {
        self.records().iter().for_each(|record| record.judge());

        let expected = page(self.site_version);
        await_answer("the site", || self.door.get(SITE, "/"), |page| page == expected);
        let expected = self.wiki_version.to_string();
        await_answer(
            "the wiki's version",
            || ask_notes(&self.door, WIKI, "version"),
            |text| text == expected,
        );
        for site in EXAMPLE {
            await_answer(site.name, || self.door.get(site, "/"), |page| page.contains("Welcome to nginx"));
        }
    }

    /// Waits for a run of the CronJob after `since`. That takes up to a minute, so it is not part of every verdict.
    pub fn await_cron_job(&self, since: Timestamp) {
        let is_new = |time: &str| time.parse().is_ok_and(|second: i64| second > since.as_second());
        await_answer("a run of the CronJob", || ask_notes(&self.door, PHOTOS, "visited"), is_new);
    }

    /// Also judges what needs the servers, of which `at` is one that works. The example's client must have reached its
    /// services after `since`.
    pub fn judge(&self, cluster: &Cluster, at: usize, since: Timestamp) {
        cluster.note("the owner looks at the applications");
        until("the Helm release", || {
            let chart = cluster.api.get(at, &format!("{HELM_CHARTS}/wiki"))?;
            if is_ready(&chart) { Ok(()) } else { Err(chart["status"].to_string()) }
        });
        self.judge_answers();

        let log = || {
            let client = settled_client(&cluster.api.get(at, &format!("{PODS}?labelSelector=app"))?)?;
            Ok(cluster.api.get(at, &format!("{PODS}/{client}/log?sinceTime={since:.0}"))?.to_string())
        };
        let has_reached_both =
            |log: &str| EXAMPLE.iter().all(|site| log.contains(&format!("{}: reached by name", site.name)));
        await_answer("ready pods and the example's client", log, has_reached_both);

        until("the CronJob", || {
            let cron_job = cluster.api.get(at, "/apis/batch/v1/namespaces/home/cronjobs/visitor")?;
            if keeps_up(&cron_job) { Ok(()) } else { Err(cron_job["status"].to_string()) }
        });
    }
}

fn await_answer(what: &str, ask: impl Fn() -> Result<String, String>, is_right: impl Fn(&str) -> bool) {
    until(what, || match ask()? {
        answer if is_right(&answer) => Ok(()),
        answer => Err(format!("the answer has {} bytes: {answer:.200}", answer.len())),
    });
}

/// The pod of the example's client, once all pods are ready and none is being deleted.
fn settled_client(pods: &Value) -> Result<String, String> {
    let pods = api::items(pods);
    let is_settled = |pod: &Value| is_ready(pod) && pod["metadata"]["deletionTimestamp"].is_null();
    if let Some(pod) = pods.iter().find(|pod| !is_settled(pod)) {
        return Err(format!("{} is not ready, or not yet deleted: {}", api::name(pod), pod["status"]));
    }

    let client = pods.iter().map(api::name).find(|name| name.starts_with("client-"));
    Ok(client.ok_or("the client has no pod")?.to_owned())
}

/// Whether the run of this minute, if one was due, has begun and ended.
fn keeps_up(cron_job: &Value) -> bool {
    let status = &cron_job["status"];
    let last = status["lastScheduleTime"].as_str().or(cron_job["metadata"]["creationTimestamp"].as_str());
    let last: Timestamp = last.expect("a time").parse().expect("a time");
    status["active"][0].is_null() && last.as_second() / 60 == Timestamp::now().as_second() / 60
}
