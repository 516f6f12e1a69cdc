//! The health of every server, as any of them sees it: for `isopod status`, and as metrics.

use std::sync::Arc;
use std::time::Duration;

use etcd::cluster::members::Record;
use etcd::cluster::{ROUND_TRIP_MAX, Report};
use etcd::rpc::Member;
use etcd::{AlarmKind, Engine};
use metrics::FamilyWriter;
use serde::{Deserialize, Serialize};

use crate::Config;
use crate::about::About;
use crate::flags;
use crate::version;

const NO_SPACE: &str = "NOSPACE";
const CORRUPT: &str = "CORRUPT";

/// An entry in the list of servers.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Server {
    /// Empty until it has started.
    pub name: String,
    pub url: String,
    pub votes: bool,
    pub leads: bool,
    pub answers: bool,
    /// Entries of the log that it has yet to apply.
    #[serde(default)]
    pub lag: Option<u64>,
    /// The index of the last entry that it has applied.
    #[serde(default)]
    pub applied: Option<u64>,
    /// The size of its store.
    #[serde(default)]
    pub bytes: Option<u64>,
    /// etcd's names of its alarms.
    #[serde(default)]
    pub alarms: Vec<String>,
    /// What is wrong with it, with the remedy.
    #[serde(default)]
    pub problems: Vec<String>,
    #[serde(default)]
    pub about: About,
}

/// The embedded store of this server.
pub struct Health {
    pub config: Config,
    pub engine: Engine,
    /// `None` on a single server.
    pub member: Option<Arc<Member>>,
}

impl Health {
    pub async fn servers(&self) -> Vec<Server> {
        if let Some(member) = &self.member {
            return of_members(member).await;
        }

        let config = &self.config;
        vec![Server {
            name: config.name.clone(),
            url: crate::url(config.address, config.api_port),
            votes: true,
            leads: true,
            lag: Some(0),
            about: About::this_server(config),
            ..reported(self.engine.reports().await.first())
        }]
    }
}

/// What a member says of itself, if it answers.
fn reported(report: Option<&Report>) -> Server {
    Server {
        answers: report.is_some(),
        applied: report.and_then(|report| report.applied),
        bytes: report.and_then(|report| report.bytes),
        problems: Vec::from_iter(report.and_then(|report| report.trouble.clone())),
        about: report.map(About::of).unwrap_or_default(),
        ..Server::default()
    }
}

/// Asks all members of the replicated store.
pub async fn of_members(member: &Member) -> Vec<Server> {
    let engine = &member.engine;
    let reports = engine.reports().await;
    let newest = reports.iter().filter_map(|report| report.applied).max().unwrap_or_default();
    let alarms = engine.alarms();
    let cluster = flags::read_copy(member);
    let leader = if engine.is_replicated() { engine.lead().leader } else { member.header.member_id };
    let server = |record: Record| {
        let report = reports.iter().find(|report| report.member == record.id);
        let mut server = reported(report);
        for alarm in alarms.iter().filter(|alarm| alarm.member == record.id) {
            let (name, remedy) = match alarm.kind {
                AlarmKind::NoSpace => (NO_SPACE, "the store is full"),
                AlarmKind::Corrupt => (CORRUPT, "run isopod server rejoin on this server"),
            };
            server.alarms.push(name.into());
            server.problems.push(format!("alarm {name}: {remedy}"));
        }
        let differences = flags::differences(&cluster, &server.about.settings);
        server.problems.extend(
            differences.map(|differences| format!("{differences}: if this lasts, run isopod status there")),
        );
        server.problems.extend(server.about.version.as_deref().and_then(version::skew_of_server));
        if server.answers {
            server.problems.extend(engine.round_trip(record.id).and_then(too_far));
        }
        Server {
            url: record.peer_urls.first().cloned().unwrap_or_default(),
            votes: !record.learner,
            leads: record.id == leader,
            lag: report.and_then(|report| report.applied).map(|applied| newest - applied),
            name: record.name,
            ..server
        }
    };
    engine.members().into_iter().map(server).collect()
}

/// The problem of a server whose answers take `round_trip`, if that is too long. The text has no measured figure,
/// which would change with every check.
fn too_far(round_trip: Duration) -> Option<String> {
    (round_trip > ROUND_TRIP_MAX).then(|| {
        format!(
            "it is too far from the server that asked, or overloaded: a round trip takes more than {} ms. Give the \
             servers a faster link, or make the distant machine an agent",
            ROUND_TRIP_MAX.as_millis()
        )
    })
}

/// The metric families of the servers. What a server has not reported has no sample.
pub fn render(servers: &[Server]) -> String {
    let has_leader = servers.iter().any(|server| server.leads);
    let is = |condition: bool| Some(i64::from(condition));
    let gauges: [(&str, &str, &dyn Fn(&Server) -> Option<i64>); 8] = [
        ("up", "Whether the server answers.", &|s| is(s.answers)),
        (
            "healthy",
            "Whether the server answers, votes and has no problem, in a store with a leader.",
            &|s| is(has_leader && s.answers && s.votes && s.problems.is_empty()),
        ),
        ("is_leader", "Whether the server leads the store.", &|s| is(s.leads)),
        ("lag_entries", "Entries of the log that the server has yet to apply.", &|s| s.lag.map(|n| n as i64)),
        ("store_size_bytes", "Size of the server's store.", &|s| s.bytes.map(|n| n as i64)),
        (
            "last_snapshot_timestamp_seconds",
            "When the server's newest snapshot was saved; 0 without one.",
            &|s| s.about.version.as_ref().map(|_| s.about.last_snapshot.map_or(0, |at| at.as_second())),
        ),
        ("snapshot_failed", "Whether the server's latest snapshot was not saved or not uploaded.", &|s| {
            s.about.version.as_ref().and(is(s.about.snapshot_failure.is_some()))
        }),
        (
            "certificate_expiration_timestamp_seconds",
            "When the server's serving certificate expires.",
            &|s| s.about.certificate_expires.map(|at| at.as_second()),
        ),
    ];
    // A server that has never started has no name.
    let named =
        || servers.iter().map(|s| (if s.name.is_empty() { s.url.as_str() } else { s.name.as_str() }, s));
    let mut out = String::new();
    for (name, help, value) in gauges {
        let name = format!("isopod_member_{name}");
        let mut family = FamilyWriter::new(&mut out, &name, "gauge", help);
        for (member, server) in named() {
            if let Some(value) = value(server) {
                family.sample(&[("member", member)], value);
            }
        }
    }

    let mut family =
        FamilyWriter::new(&mut out, "isopod_member_info", "gauge", "The server's version of Isopod.");
    for (member, server) in named() {
        if let Some(version) = &server.about.version {
            family.sample(&[("member", member), ("version", version.as_str())], 1);
        }
    }

    let mut family =
        FamilyWriter::new(&mut out, "isopod_member_alarm", "gauge", "Whether an alarm is raised.");
    for (member, server) in named() {
        for alarm in [NO_SPACE, CORRUPT] {
            let is_raised = server.alarms.iter().any(|raised| raised == alarm);
            family.sample(&[("member", member), ("alarm", alarm)], u8::from(is_raised));
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use data_dir::Marker;

    #[tokio::test]
    async fn metrics_show_what_each_server_reports_and_nothing_else() {
        let directory = tempfile::tempdir().unwrap();
        Marker::update(directory.path(), |marker| marker.snapshot_failure = Some("refused".into())).unwrap();
        let disk = Arc::new(etcd::Directory::open(&directory.path().join("etcd")).unwrap());
        let engine = Engine::open(disk, etcd::Options::default()).unwrap();
        let mut servers =
            Health { config: Config::for_test(directory.path()), engine, member: None }.servers().await;
        servers.push(Server {
            name: "b".into(),
            votes: true,
            alarms: vec![CORRUPT.into()],
            ..reported(None)
        });

        let text = render(&servers);
        for want in [
            r#"healthy{member="a"} 1"#,
            r#"snapshot_failed{member="a"} 1"#,
            r#"last_snapshot_timestamp_seconds{member="a"} 0"#,
            r#"store_size_bytes{member="a"} "#,
            concat!(r#"info{member="a",version=""#, env!("CARGO_PKG_VERSION")),
            r#"up{member="b"} 0"#,
            r#"healthy{member="b"} 0"#,
            r#"alarm{member="b",alarm="CORRUPT"} 1"#,
        ] {
            assert!(text.contains(&format!("\nisopod_member_{want}")), "{want} in {text}");
        }

        assert!(
            !text.contains(r#"snapshot_failed{member="b"}"#) && !text.contains(r#"lag_entries{member="b"}"#)
        );

        servers[0].leads = false;
        assert!(render(&servers).contains(r#"healthy{member="a"} 0"#), "without a leader");
    }
}
