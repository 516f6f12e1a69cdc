//! The part of the status that needs no API server.

use host::run_dir::Progress;
use serde::Serialize;

use super::{print_details, print_section};
use crate::cli::installation::{Local, Machine};
use crate::cli::rehearsal;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ThisMachine {
    pub name: Option<String>,
    pub running: bool,
    process: Option<i32>,
    anonymous_memory_bytes: Option<u64>,
    /// The latest step of a start that is under way.
    starting: Option<String>,
    address: Option<String>,
    #[serde(skip)]
    is_address_unknown: bool,
    /// Where the machine no longer fits what the server or agent assumes of it.
    pub problems: Vec<String>,
    pub rehearsal: bool,
    settings: cluster_settings::Report,
}

impl ThisMachine {
    pub fn read(host: &Machine, name: Option<String>) -> ThisMachine {
        let process = host.process();
        let progress =
            Progress::read(&host.run_dir).filter(|progress| Some(progress.pid) == process && !progress.ready);
        let starting = progress.map(|progress| {
            let step = progress.steps.last().map_or("just started", |step| &step.what);
            format!("{step}{}", progress.warning.map(|warning| format!("; {warning}")).unwrap_or_default())
        });

        let file = host.record.as_ref().map(|record| record.data_dir.join(data_dir::MACHINE));
        let assumptions = file.map(|file| machine::Assumptions::load(&file));
        let is_address_unknown = matches!(assumptions, Some(Err(_)));
        let (address, problems) = match assumptions {
            Some(Ok(Some(assumed))) => (
                Some(assumed.describe_addresses()),
                assumed.problems().map(|problem| problem.to_string()).collect(),
            ),
            Some(Err(error)) => (Some(format!("unknown: {error:#}")), Vec::new()),
            Some(Ok(None)) | None => (None, Vec::new()),
        };

        ThisMachine {
            name,
            running: process.is_some(),
            process,
            anonymous_memory_bytes: process.and_then(anonymous_bytes),
            starting,
            address,
            is_address_unknown,
            problems,
            rehearsal: rehearsal::is_marked(&host.data_dir),
            settings: process.map(|_| cluster_settings::Report::read(&host.data_dir)).unwrap_or_default(),
        }
    }

    pub fn print(&self, local: &Local, is_verbose: bool) {
        let megabytes = self.anonymous_memory_bytes.unwrap_or_default() >> 20;
        let state = match self.process {
            Some(pid) => format!("running (process {pid}, {megabytes} MB of memory)"),
            None => format!("not running (start it with {})", local.command("up")),
        };

        if is_verbose || !self.running {
            print_section(local.role().noun(), [state]);
        }
        print_section("starting", &self.starting);
        if is_verbose || self.is_address_unknown || !self.problems.is_empty() {
            print_section("address", &self.address);
            print_details(self.problems.iter().map(|problem| format!("PROBLEM: {problem}")));
        }
        if is_verbose || self.settings.is_pending || !self.settings.warnings.is_empty() {
            print_section("settings", self.settings.lines());
        }
        print_section("rehearsal", self.rehearsal.then_some(rehearsal::DESCRIPTION));
    }
}

fn anonymous_bytes(pid: i32) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status.lines().find(|line| line.starts_with("RssAnon:"))?;
    Some(line.split_whitespace().nth(1)?.parse::<u64>().ok()? * 1024)
}
