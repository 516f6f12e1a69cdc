//! Reads a project through Compose, and the files that it names.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};
use std::process::{Command, Output, Stdio};

use anyhow::{Context, Result, anyhow, bail, ensure};
use api::value::Read;
use serde_json::{Value, json};

use crate::encoding;
use crate::file::{FileDefinition, FileReference, Project, Service};
use crate::includes::Search;
use crate::model::{Facts, File};
use crate::time_limit::{self, PARSER_TIMEOUT};

/// A Secret holds 1 MiB.
const FILE_BYTES_MAX: u64 = 1 << 20;
const DEFAULT_FILES: [&str; 4] = ["compose.yaml", "compose.yml", "docker-compose.yaml", "docker-compose.yml"];

#[derive(Clone, Debug, Default, clap::Args)]
pub struct Source {
    /// A Compose file; later ones override earlier ones [default: compose.yaml and its override]
    #[arg(long = "file", short, value_name = "FILE")]
    pub files: Vec<PathBuf>,
    /// The project's name, and its namespace's [default: the file's name key, or its directory]
    #[arg(long, short, value_name = "NAME")]
    pub project_name: Option<String>,
    /// Also run the services of this profile
    #[arg(long = "profile", value_name = "PROFILE")]
    profiles: Vec<String>,
    /// A file of variables [default: .env]
    #[arg(long = "env-file", value_name = "FILE")]
    env_files: Vec<PathBuf>,
    /// The base of relative paths [default: the first file's directory]
    #[arg(long, value_name = "DIRECTORY")]
    project_directory: Option<PathBuf>,
}

// For commands in which -f or -p means something else. Clap would take a doc comment for the command's own.
#[derive(Debug, clap::Args)]
#[command(mut_arg("files", |flag| flag.short(None)), mut_arg("project_name", |flag| flag.short(None)))]
pub struct LongSource {
    #[command(flatten)]
    source: Source,
}

impl From<LongSource> for Source {
    fn from(flags: LongSource) -> Source {
        flags.source
    }
}

/// A flag's `NAME=VALUE`. `NAME` alone takes its value from this process, if that has the variable.
pub fn assignment(text: &str) -> Option<(&str, String)> {
    match text.split_once('=') {
        Some((name, value)) => Some((name, value.to_owned())),
        None => Some((text, std::env::var(text).ok()?)),
    }
}

fn find_compose() -> Result<Command> {
    for (program, words) in [("docker", &["compose"][..]), ("docker-compose", &[])] {
        let version = Command::new(program).args(words).args(["version", "--short"]).output();
        if version.is_ok_and(|version| version.status.success() && !version.stdout.starts_with(b"1.")) {
            let mut command = Command::new(program);
            command.args(words);
            return Ok(command);
        }
    }
    bail!(
        "Compose 2 or later is needed to read the file; it needs no Docker engine. Install the package docker-compose \
         (Debian 13, conda-forge), docker-compose-v2 (Ubuntu) or docker-compose-plugin (Docker's repository). \
         Debian 12's docker-compose is too old"
    )
}

fn run_parser(compose: &mut Command, input: Option<&Value>) -> Result<Output> {
    let child = compose.spawn().context("run Compose")?;
    time_limit::finish(child, input.map(Value::to_string).unwrap_or_default(), PARSER_TIMEOUT)
}

fn output_of(mut compose: Command, input: Option<&Value>) -> Result<String> {
    compose.stdin(if input.is_some() { Stdio::piped() } else { Stdio::inherit() }).stdout(Stdio::piped());

    let output = run_parser(&mut compose, input)?;
    ensure!(output.status.success(), "Compose could not read the project");
    Ok(String::from_utf8(output.stdout)?)
}

/// Returns Compose's exit code.
pub fn print_version(arguments: &[String]) -> Result<i32> {
    let status = find_compose()?.arg("version").args(arguments).status();
    Ok(status.context("run Compose")?.code().unwrap_or(1))
}

/// Compose doubles every dollar sign, so that its output can be read as a Compose file again.
pub fn parse(output: &str) -> Result<Value> {
    serde_json::from_str(&output.replace("$$", "$")).context("read the output of compose config")
}

impl Source {
    /// Adds the flags that came after the subcommand.
    pub fn and(mut self, later: impl Into<Source>) -> Source {
        let later = later.into();
        self.files.extend(later.files);
        self.profiles.extend(later.profiles);
        self.env_files.extend(later.env_files);
        self.project_name = later.project_name.or(self.project_name);
        self.project_directory = later.project_directory.or(self.project_directory);
        self
    }

    fn config_command(&self, arguments: &[&str]) -> Result<Command> {
        let mut command = find_compose()?;
        for (flag, paths) in [
            ("--file", &self.files[..]),
            ("--env-file", &self.env_files[..]),
            ("--project-directory", self.project_directory.as_slice()),
        ] {
            for path in paths {
                command.arg(flag).arg(path);
            }
        }
        command.args(self.project_name.iter().map(|name| format!("--project-name={name}")));
        command.args(self.profiles.iter().map(|profile| format!("--profile={profile}")));
        command.arg("config").args(arguments).stdout(Stdio::piped());
        Ok(command)
    }

    fn config(&self, arguments: &[&str], input: Option<&Value>) -> Result<String> {
        output_of(self.config_command(arguments)?, input)
    }

    fn read(&self, arguments: &[&str], input: Option<&Value>) -> Result<Project> {
        Project::decode(&parse(&self.config(&[&["--format", "json"], arguments].concat(), input)?)?)
    }

    pub fn project(&self) -> Result<Project> {
        self.read(&[], None)
    }

    /// Also with these services and their dependencies, whatever their profiles.
    pub fn project_with(&self, services: &[String]) -> Result<Project> {
        let mut project = self.project()?;
        if services.iter().all(|name| project.services.contains_key(name)) {
            return Ok(project);
        }

        let arguments: Vec<&str> = ["--"].into_iter().chain(services.iter().map(String::as_str)).collect();
        let Project { name: _, services, networks, volumes, secrets, configs, unread_keys } =
            self.read(&arguments, None)?;
        project.services.extend(services);
        project.networks.extend(networks);
        project.volumes.extend(volumes);
        project.secrets.extend(secrets);
        project.configs.extend(configs);
        project.unread_keys.extend(unread_keys);
        Ok(project)
    }

    /// The project's name, and its file unless it was chosen by that name alone.
    pub fn name_and_file(
        &self,
        read: impl FnOnce(&Source) -> Result<Project>,
    ) -> Result<(String, Option<Project>)> {
        match &self.project_name {
            Some(name) if self.files.is_empty() => Ok((name.clone(), None)),
            _ => {
                let file = read(self)
                    .map_err(|error| anyhow!("{error:#}. With -p NAME and without -f, no file is needed"))?;
                Ok((file.name.clone(), Some(file)))
            }
        }
    }

    /// Runs Compose's own `config`, and returns its exit code.
    pub fn print_config(&self, arguments: &[String]) -> Result<i32> {
        let output = run_parser(self.config_command(&[])?.args(arguments).stdout(Stdio::inherit()), None)?;
        Ok(output.status.code().unwrap_or(1))
    }

    /// Has Compose resolve the short syntax of a service's keys, with paths relative to the current directory.
    pub fn long_syntax(service: &Value) -> Result<Service> {
        let source =
            Source { files: vec!["-".into()], project_name: Some("flags".into()), ..Source::default() };
        let file =
            serde_json::from_str(&json!({"services": {"flags": service}}).to_string().replace('$', "$$"))?;

        source
            .read(&["--no-consistency"], Some(&file))?
            .services
            .remove("flags")
            .context("Compose has dropped the flags")
    }

    /// With the services of all profiles, unless an unused profile lacks something, such as its `env_file`.
    pub fn whole_project(&self) -> Result<Project> {
        Source { profiles: vec!["*".into()], ..self.clone() }.project().or_else(|_| self.project())
    }

    pub fn name(&self) -> Result<String> {
        match &self.project_name {
            Some(name) => Ok(name.clone()),
            None => Ok(self.project().context("name the project with -p")?.name),
        }
    }

    /// The files as absolute paths, or the directory in which Compose looks for them.
    pub fn origin(&self) -> Result<String> {
        let current = std::env::current_dir()?;
        let mut paths: Vec<PathBuf> = self.files.iter().map(|file| current.join(file)).collect();
        if paths.is_empty() {
            paths.push(self.project_directory.iter().fold(current, |base, directory| base.join(directory)));
        }
        Ok(paths.iter().map(|path| path.to_string_lossy()).collect::<Vec<_>>().join(", "))
    }

    /// The base of the project's relative paths.
    pub fn directory(&self) -> Result<PathBuf> {
        let current = std::env::current_dir()?;
        let directory = match (&self.project_directory, self.files.first()) {
            (Some(directory), _) => Some(directory.as_path()),
            (None, Some(file)) => file.parent(),
            (None, None) => {
                current.ancestors().find(|path| DEFAULT_FILES.iter().any(|file| path.join(file).exists()))
            }
        };

        // As Compose does, this resolves `..` and no links.
        let mut resolved = PathBuf::new();
        for part in current.join(directory.unwrap_or(&current)).components() {
            if part == Component::ParentDir {
                resolved.pop();
            } else {
                resolved.push(part);
            }
        }
        Ok(resolved)
    }

    /// The Compose files, and the files of variables, secrets and configs.
    pub fn own_files(&self, project: &Project) -> Result<Vec<String>> {
        let mut paths = [&self.files[..], &self.env_files[..]].concat();
        let definitions = project.secrets.values().chain(project.configs.values());
        paths.extend(definitions.flat_map(|definition| &definition.file).map(PathBuf::from));
        paths.extend(self.service_env_files());

        // Compose does not name the files that it reads by default.
        for entry in std::fs::read_dir(self.directory()?).into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().replace(".override", "");
            if name.starts_with(".env") || name.ends_with(".env") || DEFAULT_FILES.contains(&name.as_str()) {
                paths.push(entry.path());
            }
        }

        paths.extend(self.included_files(&paths)?);

        let files = paths.iter().filter_map(|path| path.canonicalize().ok()).filter(|path| path.is_file());
        let names: BTreeSet<String> = files.map(|path| path.to_string_lossy().into_owned()).collect();
        Ok(names.into_iter().collect())
    }

    /// The files that `COMPOSE_FILE`, `include` and `extends` add to the `known` ones.
    fn included_files(&self, known: &[PathBuf]) -> Result<BTreeSet<PathBuf>> {
        let mut roots = self.files.clone();
        if roots.is_empty() {
            let listed = self.interpolate("${COMPOSE_FILE:-}").unwrap_or_else(|error| {
                terminal::note!("note: backups may lack the files of COMPOSE_FILE: {error:#}");
                String::new()
            });
            roots.extend(listed.split(':').filter(|name| !name.is_empty()).map(PathBuf::from));
        }
        let base = Source { files: roots.clone(), ..self.clone() }.directory()?;
        if roots.is_empty() {
            let is_default = |path: &&PathBuf| {
                let name = path.file_name().unwrap_or_default().to_string_lossy().replace(".override", "");
                DEFAULT_FILES.contains(&name.as_str())
            };
            roots.extend(known.iter().filter(is_default).cloned());
        }

        let interpolate = |text: &str| self.interpolate(text);
        let mut search = Search::new(&interpolate);
        roots.iter().filter(|file| file.is_file()).for_each(|file| search.add(file, &base));
        for gap in &search.gaps {
            terminal::note!("note: backups may lack an included Compose file: {gap:#}");
        }
        Ok(search.files)
    }

    /// The services' `env_file`s, if this release of Compose can print their names in place of their content.
    fn service_env_files(&self) -> Vec<PathBuf> {
        let found = ["--no-env-resolution", "--no-interpolate"].into_iter().find_map(|flag| {
            let mut compose = self.config_command(&["--format", "json", flag]).ok()?;
            let output = run_parser(compose.stdin(Stdio::null()).stderr(Stdio::null()), None).ok()?;
            let unresolved = parse(&String::from_utf8_lossy(&output.stdout)).ok()?;
            Some(env_files(&unresolved)).filter(|files| !files.is_empty())
        });
        found.unwrap_or_default()
    }

    /// The services of all profiles.
    pub fn all_services(&self, project: &Project) -> Result<Vec<String>> {
        // Standard input cannot be read a second time.
        if self.files.iter().any(|file| file == Path::new("-")) {
            return Ok(project.services.keys().cloned().collect());
        }

        let all = Source { profiles: vec!["*".into()], ..self.clone() };
        Ok(all.config(&["--services"], None)?.lines().map(str::to_owned).collect())
    }

    /// A variable of the environment or of `.env`. Compose does not print a secret's, so it gets a file that uses it.
    pub fn variable(&self, name: &str) -> Result<String> {
        self.interpolate(&format!("${{{name}?}}"))
    }

    fn interpolate(&self, text: &str) -> Result<String> {
        let source = Source {
            files: vec!["-".into()],
            project_name: Some("variable".into()),
            project_directory: Some(self.directory()?),
            ..self.clone()
        };

        let file = json!({"services": {"secret": {"image": "none", "environment": {"value": text}}}});
        let services = source.read(&[], Some(&file))?.services.into_values();
        let mut values = services.filter_map(|mut service| service.environment.remove("value")?);
        Ok(values.next().unwrap_or_default().0)
    }

    /// Fails if Compose has replaced bytes that are not UTF-8 in `text`, which it has printed for `project`.
    fn check_encoding(&self, project: &Project, text: &str) -> Result<()> {
        if !text.contains(char::REPLACEMENT_CHARACTER) {
            return Ok(());
        }

        // Secrets and configs may be binary.
        let texts = Project { secrets: Default::default(), configs: Default::default(), ..project.clone() };
        let files: Vec<PathBuf> = self.own_files(&texts)?.into_iter().map(PathBuf::from).collect();
        encoding::explain_replacement(&files)
    }

    /// Reads the secrets and configs that services use, and looks at the sources of bind mounts. Fails if a variable
    /// that the project uses is not UTF-8.
    pub fn read_files(&self, project: &Project, facts: &mut Facts) -> Result<()> {
        self.check_encoding(project, &format!("{project:?}"))?;

        for (name, service) in &project.services {
            for (section, FileReference { source, .. }) in service.files() {
                let file = self.file(project, project.file(section, source));
                let file = file.with_context(|| format!("service {name}: {section}: {source}"))?;
                facts.files.extend(file.map(|file| (format!("{section}.{source}"), file)));
            }

            for mount in service.bind_mounts() {
                let is_file = match std::fs::metadata(&mount.source) {
                    Ok(metadata) => !metadata.is_dir(),
                    // What cannot be seen is mounted as it is.
                    Err(error) => error.kind() != ErrorKind::NotFound,
                };
                facts.bound_files.extend(is_file.then(|| mount.source.clone()));
            }
        }
        Ok(())
    }

    fn file(&self, project: &Project, definition: FileDefinition) -> Result<Option<File>> {
        let text = match (definition.file, definition.environment) {
            (None, None) => definition.content.unwrap_or_default(),
            (None, Some(variable)) => self.variable(&variable)?,
            (Some(path), _) => return read_small_file(Path::new(&path)).context(format!("read {path}")),
        };
        self.check_encoding(project, &text)?;
        Ok(Some(File { bytes: text.into_bytes(), mode: 0o444, uid: 0, gid: 0 }))
    }
}

/// The sources of the bind mounts that are writable or in the project's directory, and that their service does not exclude.
pub fn own_mounts(project: &Project, directory: &Path) -> Vec<String> {
    let mut sources = BTreeSet::new();
    for service in project.services.values() {
        let excluded = service.label("isopod.io/backup-exclude");
        let excluded = excluded.split([',', '\n']).map(str::trim).filter(|path| !matches!(*path, "" | "/"));

        for mount in service.bind_mounts() {
            let source = Path::new(&mount.source);
            let keeps_files =
                source.parent().is_some() && (!mount.read_only || source.starts_with(directory));
            if keeps_files && !excluded.clone().any(|path| source.starts_with(directory.join(path))) {
                sources.insert(mount.source.clone());
            }
        }
    }
    sources.into_iter().collect()
}

/// Unresolved, a project may have any key in its short syntax, and variables in place of numbers.
fn env_files(project: &Value) -> Vec<PathBuf> {
    let entries = project.entries("services").flat_map(|(_, service)| service.list("env_file"));
    entries.filter_map(|entry| entry.as_str().or(entry["path"].as_str())).map(PathBuf::from).collect()
}

pub fn read_small_file(path: &Path) -> Result<Option<File>> {
    let metadata = path.metadata()?;
    if !metadata.is_file() || metadata.len() > FILE_BYTES_MAX {
        return Ok(None);
    }

    // The owner of a file that all may read is not worth an init container.
    let mode = metadata.mode() & 0o777;
    let (uid, gid) = if mode & 0o004 == 0 { (metadata.uid(), metadata.gid()) } else { (0, 0) };
    Ok(Some(File { bytes: std::fs::read(path)?, mode, uid, gid }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::project;

    #[test]
    fn a_compose_that_ends_without_reading_is_judged_by_its_exit_code() {
        let more_than_a_pipe_holds = json!("x".repeat(2 << 20));
        let run = |script: &str| {
            let mut command = Command::new("sh");
            command.args(["-c", script]);
            output_of(command, Some(&more_than_a_pipe_holds))
        };

        assert_eq!(run("echo done").unwrap(), "done\n");
        assert_eq!(run("exit 1").unwrap_err().to_string(), "Compose could not read the project");
    }

    #[test]
    fn files_of_variables_are_found_in_both_notations() {
        let services = json!({"a": {"env_file": ["/p/a.vars", {"path": "/p/conf/b"}]}, "b": {}});
        assert_eq!(env_files(&json!({"services": services})), ["/p/a.vars", "/p/conf/b"].map(PathBuf::from));
    }

    #[test]
    fn a_project_owns_the_mounts_that_it_writes_to_or_has_in_its_directory() {
        let volumes =
            [("/data", false), ("/p/a.conf", true), ("/films", true), ("/cache/a", false), ("/", false)]
                .map(|(source, read_only)| json!({"type": "bind", "source": source, "read_only": read_only}));
        let service = json!({"volumes": volumes, "labels": {"isopod.io/backup-exclude": "/, /cache"}});

        assert_eq!(
            own_mounts(&project(json!({"services": {"a": service}})), Path::new("/p")),
            ["/data", "/p/a.conf"]
        );
    }
}
