//! The command line. Each of Compose's commands and flags works as it does there, or is in `unsupported`.

mod conversion;
mod fetch;
mod lifecycle;
mod listing;
mod run;
mod unsupported;
mod up;

use std::time::Duration;

use anyhow::{Result, bail, ensure};

pub use self::lifecycle::restart;
use crate::cluster::project::Namespace;
use crate::cluster::{cp, exec, logs};
use crate::machine::Machine;
use crate::source::{LongSource, Source, print_version};

#[derive(Debug, clap::Args)]
#[command(args = unsupported::flags("compose"))]
pub struct Arguments {
    #[command(flatten)]
    source: Source,
    #[command(subcommand)]
    command: Command,
}

// A command's flags, and those that choose the project. Clap would take a doc comment for the command's own.
#[derive(Debug, clap::Args)]
#[group(skip)]
struct With<F: clap::Args, S: clap::Args = Source> {
    #[command(flatten)]
    source: S,
    #[command(flatten)]
    flags: F,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Start or update services, wait until they are ready, and print their addresses
    #[command(args = unsupported::flags("up"))]
    Up(With<up::UpFlags>),
    /// Stop and remove services; their volumes stay
    #[command(args = unsupported::flags("down"))]
    Down(With<lifecycle::Down>),
    /// Stop services until the next start, restart or up
    Stop(With<lifecycle::Stop>),
    /// Start stopped services, as the last up defined them
    #[command(args = unsupported::flags("start"))]
    Start(With<lifecycle::Start>),
    /// Restart services, as the last up defined them
    Restart(With<lifecycle::Restart>),
    /// Send a signal to services
    #[command(args = unsupported::flags("kill"))]
    Kill(With<lifecycle::Kill>),
    /// Remove stopped services
    #[command(args = unsupported::flags("rm"))]
    Rm(With<lifecycle::Remove, LongSource>),
    /// Pull the services' images, for the next up
    Pull(With<fetch::Pull>),
    /// Build the services' images, for the next up
    #[command(args = unsupported::flags("build"))]
    Build(With<fetch::Build>),
    /// Run a command in a new container of a service
    #[command(args = unsupported::flags("run"))]
    Run(With<run::Run, LongSource>),
    /// Run a command in a service's container
    #[command(args = unsupported::flags("exec"))]
    Exec(With<exec::Exec>),
    /// Copy files into or out of a service's container
    #[command(args = unsupported::flags("cp"))]
    Cp(With<cp::Cp>),
    /// Print the output of the project's containers
    #[command(args = unsupported::flags("logs"), mut_arg("project_name", |flag| flag.short('p')))]
    Logs(With<logs::Logs, LongSource>),
    /// List the project's containers and their addresses
    #[command(args = unsupported::flags("ps"))]
    Ps(With<listing::Containers>),
    /// List the cluster's projects
    #[command(args = unsupported::flags("ls"))]
    Ls(listing::Projects),
    /// List the images that the services run
    #[command(args = unsupported::flags("images"))]
    Images(With<listing::Images>),
    /// Print the address at which a service's port is published
    #[command(args = unsupported::flags("port"))]
    Port(With<listing::Port>),
    /// Print the project as Compose reads it
    Config {
        #[command(flatten)]
        source: Source,
        /// The flags and services of Compose's own config command
        #[arg(value_name = "ARGUMENT", allow_hyphen_values = true, trailing_var_arg = true)]
        arguments: Vec<String>,
    },
    /// Print the project's Kubernetes objects, with its secrets
    Convert(With<conversion::Conversion>),
    /// Print the version of the Compose that reads the files
    Version {
        /// The flags of Compose's own version command
        #[arg(value_name = "ARGUMENT", allow_hyphen_values = true, trailing_var_arg = true)]
        arguments: Vec<String>,
    },
    #[command(external_subcommand)]
    Other(Vec<String>),
}

#[derive(Debug, clap::Args)]
struct Patience {
    /// How long to wait for the services, such as 10m; a bare number means seconds, and 0 skips the check of their pages
    /// [default: 5m, or up to 1h while a new image is working]
    #[arg(long, value_name = "DURATION", value_parser = seconds_or_duration)]
    wait_timeout: Option<Duration>,
}

/// Compose itself takes a number of seconds.
fn seconds_or_duration(text: &str) -> Result<Duration, String> {
    text.parse().map(Duration::from_secs).or_else(|_| terminal::duration::parse(text))
}

impl Arguments {
    /// Returns the exit code. The caller must end the process: `exec` may leave a thread that reads standard input.
    pub async fn run(self, machine: &impl Machine) -> Result<i32> {
        let common = self.source;
        let project = async |source: Source| open(machine, &common.clone().and(source).name()?).await;
        match self.command {
            Command::Up(With { source, flags }) => Box::pin(flags.run(machine, &common.and(source))).await?,
            Command::Down(With { source, flags }) => flags.run(machine, &common.and(source)).await?,
            Command::Stop(With { source, flags }) => flags.run(machine, &common.and(source)).await?,
            Command::Start(With { source, flags }) => flags.run(machine, &common.and(source)).await?,
            Command::Restart(With { source, flags }) => flags.run(machine, &common.and(source)).await?,
            Command::Kill(With { source, flags }) => flags.run(machine, &common.and(source)).await?,
            Command::Rm(With { source, flags }) => flags.run(machine, &common.and(source)).await?,
            Command::Pull(With { source, flags }) => flags.run(machine, &common.and(source)).await?,
            Command::Build(With { source, flags }) => flags.run(machine, &common.and(source)).await?,
            Command::Convert(With { source, flags }) => flags.print(machine, &common.and(source)).await?,
            Command::Ls(flags) => flags.run(machine).await?,
            Command::Cp(With { source, flags }) => flags.run(machine, &project(source).await?).await?,
            Command::Logs(With { source, flags }) => flags.run(&project(source.into()).await?).await?,
            Command::Ps(With { source, flags }) => flags.run(&project(source).await?).await?,
            Command::Images(With { source, flags }) => flags.run(&project(source).await?).await?,
            Command::Port(With { source, flags }) => flags.run(&project(source).await?).await?,
            Command::Exec(With { source, flags }) => {
                return flags.run(machine, &project(source).await?).await;
            }
            Command::Run(With { source, flags }) => {
                return Box::pin(flags.run(machine, &common.and(source))).await;
            }
            Command::Config { source, arguments } => return common.and(source).print_config(&arguments),
            Command::Version { arguments } => return print_version(&arguments),
            Command::Other(words) => bail!(unsupported::command(&words[0])),
        }

        terminal::check_written()?;
        Ok(0)
    }
}

async fn open(machine: &impl Machine, name: &str) -> Result<Namespace> {
    let namespace = Namespace::connect(machine, name).await?;
    ensure!(
        namespace.settings().await?.is_some(),
        "there is no project {name}. Start it with isopod compose up"
    );
    Ok(namespace)
}

#[cfg(test)]
mod tests {
    use clap::{Args, FromArgMatches};

    use super::Arguments;

    fn parse(line: &str) -> Result<Arguments, clap::Error> {
        let definition = Arguments::augment_args(clap::Command::new("compose").no_binary_name(true));
        definition.clone().debug_assert();
        Arguments::from_arg_matches(&definition.try_get_matches_from(line.split(' '))?)
    }

    #[test]
    fn command_lines_are_taken_as_compose_takes_them() {
        for line in [
            "-f a up -d --wait -f b",
            "up --pull --timeout 5m",
            "--ansi never up --pull always --force-recreate --no-deps --scale web=2 --quiet-pull web db",
            "logs -f -p shop --tail all --since 10m --no-color web",
            "exec -it db sh -c x -p",
            "exec -u postgres -e A=b -w /tmp db psql -d shop",
            "run --rm -it -p 80:80 -v ./a:/a --entrypoint sh web -c x",
            "run web",
            "down -v -t 1 web",
            "rm -fs",
            "ps -a --format json",
            "version --short",
            "ps --services --filter status=running",
            "cp web:/a -",
            "config --format json -q",
        ] {
            parse(line).expect(line);
        }
    }

    #[test]
    fn a_refused_flag_names_its_replacement() {
        for (line, advice) in [
            ("up --exit-code-from tests", "run --rm"),
            ("up -w", "up --build"),
            ("ls --format=json", "-o json"),
            ("--dry-run down", "after"),
        ] {
            assert!(parse(line).unwrap_err().to_string().contains(advice), "{line}");
        }
    }
}
