//! `isopod cluster list`: the clusters of this machine.

use std::path::{Path, PathBuf};

use anyhow::Result;
use local_cluster::Plan;
use serde::Serialize;
use terminal::Output;

use crate::cli::installation::holds_cluster;
use crate::settings::{ClusterPaths, DATA_DIR};

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// List the test clusters, and the others that have the default directories of their names
    #[command(alias = "ls")]
    List(Output),
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Row {
    name: Option<String>,
    state: State,
    /// `None` unless it is a test cluster.
    nodes: Option<usize>,
    running_nodes: Option<usize>,
    is_fork: bool,
    registry: Option<String>,
    published: Vec<local_cluster::publish::Port>,
    data_dir: PathBuf,
    run_dir: PathBuf,
    kubeconfig: Option<PathBuf>,
}

#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "camelCase")]
enum State {
    Running,
    Stopped,
    /// Its data directory is gone.
    Lost,
}

impl Row {
    fn of_test_cluster(plan: Plan) -> Row {
        // The namespaces of an ordinary user's machines are pinned where only that user's session sees them.
        let has_process = |number: &u8| host::run_dir::server(&plan.run_of(*number)).is_some();
        let running = plan.running_nodes().max(plan.numbers().filter(has_process).count());
        Row {
            state: match running {
                _ if plan.is_lost() => State::Lost,
                0 => State::Stopped,
                _ => State::Running,
            },
            nodes: Some(plan.numbers().len()),
            running_nodes: Some(running),
            is_fork: plan.template.is_some(),
            registry: plan.registry_port.map(|port| format!("localhost:{port}")),
            name: plan.name,
            published: plan.published,
            data_dir: plan.data_dir,
            run_dir: plan.run_dir,
            kubeconfig: plan.kubeconfig,
        }
    }

    /// The cluster in the default directories of `name`, if there is one.
    fn of_name(name: Option<&str>) -> Option<Row> {
        let ClusterPaths { data_dir, run_dir, kubeconfig } = ClusterPaths::system(name);
        let name = name.map(str::to_owned);
        if let Ok(Some(plan)) = Plan::of_data_dir(&data_dir, &run_dir) {
            return Some(Row { name, ..Row::of_test_cluster(plan) });
        }

        holds_cluster(&data_dir).then(|| Row {
            name,
            state: if host::run_dir::server(&run_dir).is_some() { State::Running } else { State::Stopped },
            nodes: None,
            running_nodes: None,
            is_fork: false,
            registry: None,
            published: Vec::new(),
            kubeconfig: kubeconfig.exists().then_some(kubeconfig),
            data_dir,
            run_dir,
        })
    }

    fn cells(&self) -> [String; 6] {
        let or_dash =
            |text: Option<String>| text.filter(|text| !text.is_empty()).unwrap_or_else(|| "-".into());
        let state = match self.state {
            State::Running => "running",
            State::Stopped => "stopped",
            State::Lost => "data is gone",
        };
        let ports: Vec<String> = self
            .published
            .iter()
            .map(|port| format!("{}:{}:{}", port.address, port.host, port.node))
            .collect();

        [
            or_dash(self.name.clone()),
            state.to_owned(),
            or_dash(self.running_nodes.zip(self.nodes).map(|(running, all)| format!("{running}/{all}"))),
            or_dash(self.registry.clone()),
            or_dash(Some(ports.join(","))),
            self.data_dir.display().to_string(),
        ]
    }
}

pub fn run(Command::List(output): &Command) -> Result<()> {
    let mut plans = local_cluster::list::of_system()?;
    if local_cluster::rootless::is_rootless() {
        plans.extend(local_cluster::list::all()?);
    }
    let mut rows: Vec<Row> = plans.into_iter().map(Row::of_test_cluster).collect();

    let neighbours = mounts::entries(Path::new(DATA_DIR).parent().unwrap_or(Path::new("/")))?;
    let names = neighbours.iter().filter_map(|path| path.to_str()?.strip_prefix(DATA_DIR)?.strip_prefix('-'));
    for row in names.map(Some).chain([None]).filter_map(Row::of_name) {
        if rows.iter().all(|listed| !mounts::is_same_file(&listed.data_dir, &row.data_dir)) {
            rows.push(row);
        }
    }
    rows.sort_by(|one, other| one.data_dir.cmp(&other.data_dir));

    output.print_list(&rows, || {
        if rows.is_empty() {
            return "this machine has no cluster".to_owned();
        }
        let head =
            ["NAME", "STATE", "TEST NODES", "REGISTRY", "PUBLISHED", "DATA DIRECTORY"].map(str::to_owned);
        terminal::table([head].into_iter().chain(rows.iter().map(Row::cells)))
    })
}
