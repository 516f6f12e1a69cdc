//! Runs every command against each kind of cluster, first as an ordinary user who has an administrator's kubeconfig and
//! then as root. A second cluster on the user's machine must not change.

mod rows;
mod setting;

use std::collections::BTreeMap;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

use self::rows::{Effect, NOT_RUN, Needs, OF_TEST_CLUSTERS, Pods, Row};
pub use self::setting::Kind;
use self::setting::{Printed, Setting, User};
use crate::cluster::Cluster;
use crate::machine::output;

/// Clap writes a manual page for each of its commands.
pub fn has_a_row(cluster: &Cluster) {
    let directory = cluster.directory.join("manual");
    output(Command::new(crate::sandbox::isopod()).arg("manual").arg(&directory));
    let mut pages = BTreeMap::new();
    for entry in directory.read_dir().unwrap() {
        let path = entry.unwrap().path();
        let name = format!("{}-", path.file_stem().unwrap().display());
        pages.insert(name, std::fs::read_to_string(path).unwrap());
    }

    let page_of = |command: &str| format!("isopod-{}-", command.replace(' ', "-"));
    let rows = rows::all(Kind::Default);
    let commands = rows.iter().map(|row| row.command).chain(NOT_RUN.iter().chain(OF_TEST_CLUSTERS).copied());
    let covered: Vec<String> = commands.map(page_of).collect();
    let missing: Vec<_> =
        pages.keys().filter(|page| !covered.iter().any(|row| row.starts_with(*page))).collect();
    assert!(missing.is_empty(), "add rows to every_command/rows.rs for {missing:?}");

    for Row { command, effect, .. } in rows {
        let has =
            |flag: &str| pages[&page_of(command)].contains(&format!("\\fB{}\\fR", flag.replace('-', "\\-")));
        assert_eq!(has("--dry-run") && has("--yes"), effect == Effect::Plans, "{command}");
        assert_eq!(has("--output"), matches!(effect, Effect::Plans | Effect::Lists), "{command}");
    }
}

pub fn acts_on(cluster: &Cluster, kind: Kind) {
    let setting = Setting::start(cluster, kind);
    let bystander = setting.bystander_state();

    let mut failures = Vec::new();
    for user in [User::Ordinary, User::Root] {
        for row in rows::all(kind) {
            let title = format!("{user:?}: isopod {} {}", row.command, row.arguments);
            let began = Instant::now();
            if let Err(error) = check(&setting, user, &row) {
                println!("FAILED {title}: {error:#}");
                failures.push(title.clone());
            }
            println!("{:5.1} s  {title}", began.elapsed().as_secs_f64());

            if matches!(row.effect, Effect::Changes | Effect::Plans) {
                assert_eq!(
                    setting.bystander_state(),
                    bystander,
                    "the other cluster has changed after {title}"
                );
            }
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

fn check(setting: &Setting<'_>, user: User, row: &Row) -> Result<()> {
    let run = |flags: &str| {
        let selector = if row.needs == Needs::Nothing { "" } else { "$SELECTOR" };
        setting.shell(user, &format!("isopod {} {selector} {flags} {}", row.command, row.arguments))
    };
    let for_real = if row.effect == Effect::Plans { "--yes" } else { "" };

    if let Some(reason) = row.refusal(setting.kind, user) {
        return match run(for_real) {
            Err(error) if error.to_string().contains(reason) => Ok(()),
            outcome => bail!("expected a refusal with {reason:?}, got {outcome:?}"),
        };
    }

    if let Some(line) = row.before {
        setting.shell(user, line)?;
    }
    match row.effect {
        Effect::Lists => {
            let listing = json(run("-o json")?)?.to_string();
            ensure!(listing.contains(row.prints), "{:?} is not in {listing}", row.prints);
        }
        Effect::Plans => {
            let before = setting.state();
            let plan = json(run("--dry-run --yes -o json")?)?;
            let after = setting.state();
            ensure!(after == before, "the dry run has changed\n{before}\ninto\n{after}");

            let cluster = plan["cluster"].as_str().unwrap_or_default();
            let cluster = if cluster == "isopod on this machine" { "default" } else { cluster };
            ensure!(cluster.contains(setting.kind.name()), "the plan names another cluster: {plan}");
        }
        Effect::Reads | Effect::Changes => {}
    }

    let is_compared =
        matches!(row.effect, Effect::Changes | Effect::Plans) && row.pods != Pods::FollowTheCluster;
    let pod_before = is_compared.then(|| setting.project_pod());
    let printed = run(for_real)?;
    if let Some(before) = pod_before {
        check_pods(row, &before, &setting.project_pod(), &printed)?;
    }

    ensure!(printed.stdout.contains(row.prints), "{:?} is not in {printed:?}", row.prints);
    ensure!(
        row.effect != Effect::Plans
            || [&printed.stdout, &printed.stderr].iter().any(|text| text.contains("Cluster: ")),
        "no plan was shown: {printed:?}"
    );
    if let Some(line) = row.then {
        let waiting = format!("for attempt in $(seq 60); do {line} && exit; sleep 1; done; false");
        setting.shell(user, &waiting).with_context(|| format!("wait for {line}"))?;
    }
    Ok(())
}

/// Fails for a command that stops or replaces a pod without saying so in its row, or without the verdict.
fn check_pods(row: &Row, before: &str, after: &str, printed: &Printed) -> Result<()> {
    let seen = match after {
        _ if after == before => Pods::Stay,
        "" => Pods::Stop,
        _ => Pods::AreChecked,
    };
    ensure!(seen == row.pods, "its row has Pods::{:?}, but needs Pods::{seen:?}", row.pods);

    let has_verdict = printed.stdout.lines().any(|line| line == "shop: Running");
    ensure!(
        seen != Pods::AreChecked || has_verdict,
        "it has not ended through application::check: {printed:?}"
    );
    Ok(())
}

fn json(printed: Printed) -> Result<Value> {
    printed.stdout.parse().with_context(|| format!("the output is not JSON: {printed:?}"))
}
