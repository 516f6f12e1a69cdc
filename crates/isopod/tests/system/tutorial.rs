//! The commands of docs/getting-started/tutorial.md, on a cluster like the one that `make up` leaves.

use std::path::Path;
use std::process::Command;

use crate::cluster::{Cluster, until};
use crate::machine::{output, try_output};

const PAGE: &str = include_str!("../../../../docs/getting-started/tutorial.md");
const TERMINAL: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/system/tutorial.sh");
const NGINX: &str = "docker.io/library/nginx:1.29";

/// A block of commands, and the output that the page shows for it.
struct Step {
    commands: &'static str,
    shown: &'static str,
}

pub fn works_as_printed(cluster: &Cluster) {
    output(
        cluster.isopod("images", &[]).arg("import").arg(cluster.image("nginx.tar")).args(["--tag", NGINX]),
    );

    let checkout = cluster.directory.join("checkout");
    std::fs::create_dir_all(checkout.join("target/release")).unwrap();
    std::os::unix::fs::symlink(crate::sandbox::isopod(), checkout.join("target/release/isopod")).unwrap();

    let steps = steps();
    assert!(steps.iter().any(|step| step.shown.contains("FAIL")), "the page shows no diagnosis");

    for step in steps {
        println!("{}", step.commands);

        if step.only_looks() {
            // Changes take a moment to reach the Ingress, as the page says.
            until(step.shown, || {
                let printed = try_output(&mut terminal(cluster, &checkout, &step)).unwrap_or_else(|why| why);
                println!("{printed}");
                step.matches(&printed).then_some(())
            });
        } else {
            let printed = output(&mut terminal(cluster, &checkout, &step));
            println!("{printed}");
            assert!(step.matches(&printed), "the page shows:\n{}", step.shown);
        }
    }
}

fn steps() -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();

    for block in PAGE.split("```").skip(1).step_by(2) {
        match block.split_once('\n').expect("a block with a language") {
            ("sh", commands) => steps.push(Step { commands, shown: "" }),
            ("text", shown) => steps.last_mut().expect("commands before their output").shown = shown,
            (language, _) => panic!("the test cannot follow a block of {language}"),
        }
    }
    steps
}

/// The reader's terminal, whose kubeconfig is empty at first.
fn terminal(cluster: &Cluster, checkout: &Path, step: &Step) -> Command {
    let mut shell = cluster.machine.command("bash");
    shell.arg(TERMINAL).current_dir(checkout).env_clear();
    shell
        .env("COMMANDS", step.commands)
        .env("PATH", std::env::var_os("PATH").expect("a search path"))
        .env("HOME", checkout)
        .env("KUBECONFIG", checkout.join(".kube/config"))
        .env("SERVER_DATA_DIR", cluster.data_dir())
        .env("SERVER_RUN_DIR", cluster.run_dir())
        .env("SERVER_KUBECONFIG", cluster.kubeconfig());
    shell
}

impl Step {
    /// True if the step changes nothing, and so can be repeated.
    fn only_looks(&self) -> bool {
        self.commands.ends_with("visit\n") || self.commands.starts_with("isopod why")
    }

    /// True if `printed` has the words that the page shows, in their order. Ages, addresses, times and generated names
    /// differ in each run, and are left out.
    fn matches(&self, printed: &str) -> bool {
        let is_stable = |word: &&str| word.parse::<u16>().is_ok() || !word.contains(char::is_numeric);
        let mut printed = printed.split_whitespace();

        self.shown
            .lines()
            .map(|line| line.split_once(" ago ").map_or(line, |(_age, rest)| rest))
            .map(|line| line.strip_suffix(" y").unwrap_or(line))
            .flat_map(str::split_whitespace)
            .filter(is_stable)
            .all(|word| printed.any(|candidate| candidate == word))
    }
}
