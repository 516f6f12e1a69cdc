//! Reads a project through Compose, and the files that it names.

use std::collections::BTreeSet;
use std::io::{ErrorKind, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, anyhow, bail, ensure};
use api::value::Read;
use serde_json::{Value, json};

use crate::child_input::allow_unread;
use crate::includes::Search;
use crate::model::{Facts, File};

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

fn output_of(mut compose: Command, input: Option<&Value>) -> Result<String> {
    compose.stdin(if input.is_some() { Stdio::piped() } else { Stdio::inherit() }).stdout(Stdio::piped());

    let mut child = compose.spawn().context("run Compose")?;
    if let (Some(mut stdin), Some(input)) = (child.stdin.take(), input) {
        allow_unread(stdin.write_all(input.to_string().as_bytes())).context("pass a file to Compose")?;
    }

    let output = child.wait_with_output()?;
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

    pub fn project(&self) -> Result<Value> {
        parse(&self.config(&["--format", "json"], None)?)
    }

    /// Also with these services and their dependencies, whatever their profiles.
    pub fn project_with(&self, services: &[String]) -> Result<Value> {
        let mut project = self.project()?;
        if services.iter().all(|name| project["services"][name].is_object()) {
            return Ok(project);
        }

        let arguments: Vec<&str> =
            ["--format", "json", "--"].into_iter().chain(services.iter().map(String::as_str)).collect();
        let more = parse(&self.config(&arguments, None)?)?;
        for section in ["services", "networks", "volumes", "secrets", "configs"] {
            more.entries(section).for_each(|(name, value)| project[section][name] = value.clone());
        }
        Ok(project)
    }

    /// The project's name, and its file unless it was chosen by that name alone.
    pub fn name_and_file(
        &self,
        read: impl FnOnce(&Source) -> Result<Value>,
    ) -> Result<(String, Option<Value>)> {
        match &self.project_name {
            Some(name) if self.files.is_empty() => Ok((name.clone(), None)),
            _ => {
                let file = read(self)
                    .map_err(|error| anyhow!("{error:#}. With -p NAME and without -f, no file is needed"))?;
                Ok((file.text("name").to_owned(), Some(file)))
            }
        }
    }

    /// Runs Compose's own `config`, and returns its exit code.
    pub fn print_config(&self, arguments: &[String]) -> Result<i32> {
        let status = self.config_command(&[])?.args(arguments).stdout(Stdio::inherit()).status();
        Ok(status.context("run Compose")?.code().unwrap_or(1))
    }

    /// Has Compose resolve the short syntax of a service's keys, with paths relative to the current directory.
    pub fn long_syntax(service: &Value) -> Result<Value> {
        let source =
            Source { files: vec!["-".into()], project_name: Some("flags".into()), ..Source::default() };
        let file =
            serde_json::from_str(&json!({"services": {"flags": service}}).to_string().replace('$', "$$"))?;

        let project = parse(&source.config(&["--format", "json", "--no-consistency"], Some(&file))?)?;
        Ok(project["services"]["flags"].clone())
    }

    /// With the services of all profiles, unless an unused profile lacks something, such as its `env_file`.
    pub fn whole_project(&self) -> Result<Value> {
        Source { profiles: vec!["*".into()], ..self.clone() }.project().or_else(|_| self.project())
    }

    pub fn name(&self) -> Result<String> {
        match &self.project_name {
            Some(name) => Ok(name.clone()),
            None => Ok(self.project().context("name the project with -p")?.text("name").to_owned()),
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
    pub fn own_files(&self, project: &Value) -> Result<Vec<String>> {
        let mut paths = [&self.files[..], &self.env_files[..]].concat();
        let definitions = project.entries("secrets").chain(project.entries("configs"));
        paths
            .extend(definitions.filter_map(|(_, definition)| definition["file"].as_str()).map(PathBuf::from));
        paths.extend(self.unresolved_project().iter().flat_map(env_files));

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

    /// The project with the names of its `env_file`s in place of their content, if this release of Compose can print that.
    fn unresolved_project(&self) -> Option<Value> {
        ["--no-env-resolution", "--no-interpolate"].into_iter().find_map(|flag| {
            let output = self.config_command(&["--format", "json", flag]).ok()?.output().ok()?;
            let project = parse(&String::from_utf8_lossy(&output.stdout)).ok()?;
            (!env_files(&project).is_empty()).then_some(project)
        })
    }

    /// The services of all profiles.
    pub fn all_services(&self, project: &Value) -> Result<Vec<String>> {
        // Standard input cannot be read a second time.
        if self.files.iter().any(|file| file == Path::new("-")) {
            return Ok(project.entries("services").map(|(name, _)| name.clone()).collect());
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
        let project = parse(&source.config(&["--format", "json"], Some(&file))?)?;
        Ok(project.text("services.secret.environment.value").to_owned())
    }

    /// Reads the secrets and configs that services use, and looks at the sources of bind mounts.
    pub fn read_files(&self, project: &Value, facts: &mut Facts) -> Result<()> {
        for (name, service) in project.entries("services") {
            for section in ["secrets", "configs"] {
                for source in service.list(section).iter().map(|reference| reference.text("source")) {
                    let file = self.file(&project[section][source]);
                    let file = file.with_context(|| format!("service {name}: {section}: {source}"))?;
                    facts.files.extend(file.map(|file| (format!("{section}.{source}"), file)));
                }
            }

            for mount in service.list("volumes").iter().filter(|mount| mount["type"] == "bind") {
                let is_file = match std::fs::metadata(mount.text("source")) {
                    Ok(metadata) => !metadata.is_dir(),
                    // What cannot be seen is mounted as it is.
                    Err(error) => error.kind() != ErrorKind::NotFound,
                };
                facts.bound_files.extend(is_file.then(|| mount.text("source").to_owned()));
            }
        }
        Ok(())
    }

    fn file(&self, definition: &Value) -> Result<Option<File>> {
        let text = match (definition.text("file"), definition.text("environment")) {
            ("", "") => definition.text("content").to_owned(),
            ("", variable) => self.variable(variable)?,
            (path, _) => return read_small_file(Path::new(path)).with_context(|| format!("read {path}")),
        };
        Ok(Some(File { bytes: text.into_bytes(), mode: 0o444, uid: 0, gid: 0 }))
    }
}

/// The sources of the bind mounts that are writable or in the project's directory, and that their service does not exclude.
pub fn own_mounts(project: &Value, directory: &Path) -> Vec<String> {
    let mut sources = BTreeSet::new();
    for (_, service) in project.entries("services") {
        let excluded = service["labels"]["isopod.io/backup-exclude"].as_str().unwrap_or_default();
        let excluded = excluded.split([',', '\n']).map(str::trim).filter(|path| !matches!(*path, "" | "/"));

        for mount in service.list("volumes").iter().filter(|mount| mount["type"] == "bind") {
            let source = Path::new(mount.text("source"));
            let keeps_files =
                source.parent().is_some() && (!mount.flag("read_only") || source.starts_with(directory));
            if keeps_files && !excluded.clone().any(|path| source.starts_with(directory.join(path))) {
                sources.insert(mount.text("source").to_owned());
            }
        }
    }
    sources.into_iter().collect()
}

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

        assert_eq!(own_mounts(&json!({"services": {"a": service}}), Path::new("/p")), ["/data", "/p/a.conf"]);
    }
}
