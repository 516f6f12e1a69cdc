//! The part of the status that sums up `isopod why`.

use serde::Serialize;
use why::{Options, Verdict};

use super::{print_details, print_section};

const CAUSES_SHOWN: usize = 10;

#[derive(Serialize)]
pub struct Broken {
    summary: String,
    causes: Vec<Cause>,
}

#[derive(Serialize)]
struct Cause {
    certain: bool,
    text: String,
    affects: String,
}

impl Broken {
    /// Without a cause, `local_summary` replaces "nothing".
    pub async fn read(client: &kube::Client, local_summary: Option<&str>) -> Broken {
        let overview = match why::broken(client, None, Options { probe: false }).await {
            Ok(overview) => overview,
            Err(error) => return Broken { summary: format!("not known: {error:#}"), causes: Vec::new() },
        };

        let problems = overview.problems.iter().filter(|problem| problem.step.verdict > Verdict::Waiting);
        let causes = Vec::from_iter(problems.map(|problem| Cause {
            certain: problem.step.verdict == Verdict::Broken,
            text: problem.step.text.clone(),
            affects: problem.affected_text(),
        }));

        let scope = if overview.unread.is_empty() { "" } else { " in what you may read" };
        let summary = match causes.len() {
            0 => local_summary.map_or_else(|| format!("nothing{scope}"), str::to_owned),
            1 => format!("1 cause{scope}; isopod why explains it"),
            count => format!("{count} causes{scope}; isopod why explains them"),
        };
        Broken { summary, causes }
    }

    pub fn print(&self) {
        print_section("broken", [&self.summary]);
        for Cause { certain, text, affects } in self.causes.iter().take(CAUSES_SHOWN) {
            let mark = if *certain { "FAIL" } else { "?" };
            print_details([format!("{mark:<6}{text}"), format!("      Affects {affects}.")]);
        }
        if self.causes.len() > CAUSES_SHOWN {
            print_details([format!("and {} more", self.causes.len() - CAUSES_SHOWN)]);
        }
    }
}
