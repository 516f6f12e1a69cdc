//! Answers a query from what the runtime says about a container, and from what the kernel shows of it.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use nix::errno::Errno;
use nix::sched::{CloneFlags, setns};
use serde_json::Value;

use crate::bounded::{self, Error};
use crate::files::{Bind, View};
use crate::process::Process;
use crate::query::Query;
use crate::report::{File, Image, Mount, Origin, Report, Resolution, Usage};
use crate::usage::{Processes, Watch};
use crate::{cgroup, names, sockets, variables};

/// After this time, nothing further is begun.
const TIME_MAX: Duration = Duration::from_secs(8);
const MOUNTS_MAX: usize = 128;
const LOG_TAIL: u64 = 256 << 10;
/// The errors of a file system whose disk, server or daemon is gone.
const STORAGE_ERRORS: [Errno; 4] = [Errno::EIO, Errno::ESTALE, Errno::ENOTCONN, Errno::EHOSTDOWN];

/// What the kubelet knows of the container. The JSON values are the runtime's verbose statuses, or null.
#[derive(Default)]
pub struct Sources {
    pub sandbox_id: String,
    pub sandbox: Value,
    pub container_id: String,
    pub container: Value,
    /// When the container was started, in nanoseconds since 1970.
    pub started_at: i64,
    pub image: Value,
    pub is_image_outdated: bool,
    pub has_runtime_class: bool,
    /// The names of the pod's volumes, by their paths in the container.
    pub volumes: BTreeMap<PathBuf, String>,
    /// The mounts that may hold a Secret's values.
    pub private_paths: Vec<PathBuf>,
    /// The variables that the pod's spec gives the container.
    pub declared: BTreeMap<String, Origin>,
    pub logs: Vec<PathBuf>,
    pub memory_cgroup: Option<PathBuf>,
    pub cpu_cgroup: Option<PathBuf>,
}

impl Sources {
    /// Adds what `query` asks for to the report. It blocks, for some seconds at most.
    pub fn answer(&self, query: &Query, mut report: Report) -> Report {
        let deadline = Instant::now() + TIME_MAX;
        if let Err(error) = self.fill(query, &mut report, deadline) {
            report.unobserved.push(format!("{query}: {error}"));
        }
        report
    }

    fn fill(&self, query: &Query, report: &mut Report, deadline: Instant) -> Result<(), Error> {
        // The node's kernel knows nothing of the files and sockets in gVisor or a virtual machine.
        let is_runc = self.sandbox["runtimeType"].as_str().is_some_and(|kind| kind.contains(".runc."));
        if self.has_runtime_class && !is_runc {
            return Err(io::Error::other("the pod's runtime may have a kernel of its own").into());
        }

        match query {
            Query::Progress => {}
            Query::Sockets => report.sockets = Some(sockets::of(&self.in_network()?)?),
            Query::Container => self.describe(report, deadline)?,
            Query::File(path) => report.file = Some(self.file(path)?),
            Query::Name(name) => report.resolution = Some(self.resolve(name, deadline)?),
            Query::Usage(seconds) => {
                report.usage = Some(self.usage(Duration::from_secs(*seconds))?);
                report.sockets = Some(sockets::of(&self.in_network()?)?);
            }
        }
        Ok(())
    }

    fn usage(&self, duration: Duration) -> Result<Usage, Error> {
        let view = self.view()?;
        let processes =
            || Processes::open(self.process()?, self.memory_cgroup.as_deref(), &self.container_id);
        let place = format!("{} usage", self.sandbox_id);

        let volumes = view.binds.iter().filter(|bind| self.volumes.contains_key(Path::new(&bind.path)));
        let paths: Vec<String> = volumes
            .filter(|bind| !bind.source.starts_with("/dev/") && !bind.source.starts_with("/proc/"))
            .take(MOUNTS_MAX)
            .map(|bind| bind.path.clone())
            .collect();
        let started = SystemTime::UNIX_EPOCH + Duration::from_nanos(self.started_at.unsigned_abs());
        let watched = view.clone();
        let watch =
            bounded::call(&place, move || Watch::begin(&watched, &paths, started, !duration.is_zero()))?;

        let bytes_before = processes()?.written_bytes();
        std::thread::sleep(duration);
        let processes = processes()?;
        let written_bytes =
            processes.written_bytes().zip(bytes_before).map(|(now, before)| now.saturating_sub(before));

        let mounts = bounded::call(&place, move || Ok(watch.end(&view, &processes)))?;
        Ok(Usage { mounts, written_bytes })
    }

    fn process(&self) -> io::Result<Process> {
        Process::open(self.container["pid"].as_u64(), &self.container_id)
    }

    /// A process in the pod's network namespace.
    fn in_network(&self) -> io::Result<Process> {
        Process::open(self.sandbox["pid"].as_u64(), &self.sandbox_id).or_else(|_| self.process())
    }

    fn view(&self) -> io::Result<Arc<View>> {
        let spec = self.container.get("runtimeSpec").filter(|spec| spec.is_object());
        let spec = spec.ok_or_else(|| io::Error::other("the runtime has no record of the container"))?;
        Ok(Arc::new(View::new(spec, self.process().ok())))
    }

    /// Runs `work` on a path in the container, and gives up if its file system hangs.
    fn at<T: Send + 'static>(
        &self,
        view: &Arc<View>,
        path: &str,
        work: impl FnOnce(&View, &Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T, Error> {
        // A container's link can lead to a dead mount, so its hangs say nothing about other pods' mounts.
        let mount = view.bind_at(Path::new(path)).map_or("/", |bind| bind.path.as_str());
        let place = format!("{} {mount} {}", self.sandbox_id, mount == path);

        let view = view.clone();
        let path = PathBuf::from(path);
        bounded::call(&place, move || work(&view, &path))
    }

    fn describe(&self, report: &mut Report, deadline: Instant) -> Result<(), Error> {
        let view = self.view()?;
        let spec = &self.container["runtimeSpec"];

        report.oom_kills = self.memory_cgroup.as_deref().and_then(cgroup::oom_kills);
        report.throttled_percent = self.cpu_cgroup.as_deref().and_then(cgroup::throttled_percent);
        report.image = self.describe_image();
        // In a user namespace, these numbers cannot be compared with the owners of files.
        if spec["linux"]["uidMappings"].is_null() {
            report.user = serde_json::from_value(spec["process"]["user"].clone()).ok();
        }

        let of_image = &self.image["imageSpec"]["config"]["Env"];
        report.variables = variables::origins(&spec["process"]["env"], of_image, &self.declared);
        if report.variables.is_none() {
            report.unobserved.push("variables: there are too many, or their names are too long".into());
        }

        let in_time = view.binds.iter().take(MOUNTS_MAX).take_while(|_| Instant::now() < deadline);
        let mounts: Vec<Mount> =
            in_time.map(|bind| self.mount(&view, bind, &mut report.unobserved)).collect();
        if let left @ 1.. = view.binds.len() - mounts.len() {
            report
                .unobserved
                .push(format!("{left} mounts: the report has reached its limit of time or size"));
        }
        report.mounts = Some(mounts);
        Ok(())
    }

    fn describe_image(&self) -> Option<Image> {
        let image = &self.image["imageSpec"];
        let architecture = image["architecture"].as_str()?;
        let own = match std::env::consts::ARCH {
            "x86_64" => "amd64",
            "aarch64" => "arm64",
            other => other,
        };

        Some(Image {
            foreign_architecture: (architecture != own).then(|| architecture.chars().take(32).collect()),
            has_entrypoint: image["config"]["Entrypoint"][0].is_string(),
            is_outdated: self.is_image_outdated,
        })
    }

    fn mount(&self, view: &Arc<View>, bind: &Bind, unobserved: &mut Vec<String>) -> Mount {
        let mut mount = Mount {
            path: bind.path.clone(),
            volume: self.volumes.get(Path::new(&bind.path)).cloned(),
            is_anonymous: bind.source.contains(&format!("/containers/{}/volumes/", self.container_id)),
            ..Mount::default()
        };

        let own = bind.clone();
        match self.at(view, &bind.path, move |view, path| Ok((view.describe(path)?, view.is_replaced(&own))))
        {
            Ok((file, is_replaced)) => {
                mount.file = Some(file);
                mount.is_replaced = is_replaced;
            }
            Err(Error::Silent(seconds)) => mount.silent_seconds = Some(seconds),
            Err(Error::Io(error))
                if STORAGE_ERRORS.iter().any(|code| error.raw_os_error() == Some(*code as i32)) =>
            {
                mount.error = Some(error.to_string());
            }
            Err(error) => unobserved.push(format!("the mount {}: {error}", bind.path)),
        }
        mount
    }

    /// The permission to read a log is none to browse the container, so only paths from the log are looked at.
    fn file(&self, path: &str) -> Result<File, Error> {
        let logs = self.logs.clone();
        let wanted = path.to_owned();
        let is_logged = move || Ok(logs.iter().any(|log| tail(log).is_ok_and(|text| text.contains(&wanted))));
        if !bounded::call("logs", is_logged)? {
            return Err(io::Error::other("the end of the container's log does not mention it").into());
        }

        self.at(&self.view()?, path, View::nearest)
    }

    fn resolve(&self, name: &str, deadline: Instant) -> Result<Resolution, Error> {
        let view = self.view()?;
        let read = |path: &str| match self
            .private_paths
            .iter()
            .any(|private| Path::new(path).starts_with(private))
        {
            true => Err(io::Error::other(format!("{path} may come from a Secret")).into()),
            false => self.at(&view, path, View::read),
        };
        let hosts = read("/etc/hosts")?;
        let settings = read("/etc/resolv.conf")?;

        let loader = format!("/lib/ld-musl-{}.so.1", std::env::consts::ARCH);
        let has_musl = self.at(&view, &loader, View::nearest).ok().map(|file| file.path == loader);

        // The thread ends with the lookups, so nothing else ever runs in the pod's namespace.
        let process = self.in_network()?;
        let namespace = fs::File::open(process.path("ns/net"))?;
        let name = name.to_owned();
        let lookups = std::thread::Builder::new().spawn(move || {
            setns(namespace, CloneFlags::CLONE_NEWNET)?;
            names::resolve(&name, &hosts, &settings, deadline)
        })?;
        let resolution = lookups.join().map_err(|_| io::Error::other("the lookup has panicked"))??;
        Ok(Resolution { has_musl, ..resolution })
    }
}

fn tail(log: &Path) -> io::Result<String> {
    let mut file = fs::File::open(log)?;
    let start = file.metadata()?.len().saturating_sub(LOG_TAIL);
    file.seek(SeekFrom::Start(start))?;

    let mut bytes = vec![];
    file.take(LOG_TAIL).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_paths_from_the_log_are_described_and_no_secret_is_read() {
        let volume = tempfile::tempdir().unwrap();
        let log = volume.path().join("log");
        fs::write(&log, "cannot open /etc/logged").unwrap();
        let mount = json!({"type": "bind", "destination": "/etc", "source": volume.path()});
        let sources = Sources {
            container: json!({"runtimeSpec": {"mounts": [mount]}}),
            logs: vec![log],
            private_paths: vec!["/etc".into()],
            ..Sources::default()
        };
        let answer = |query: &str| sources.answer(&query.parse().unwrap(), Report::default());

        assert_eq!(answer("file:/etc/logged").file.unwrap().path, "/etc");
        assert!(answer("file:/etc/other").unobserved[0].contains("does not mention"));
        assert!(answer("name:db").unobserved[0].contains("Secret"));
    }
}
