//! Programs out of the distribution's packages, without installing them on this machine.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};

/// Packages unpacked below one directory, with whatever they depend on that this machine lacks.
pub struct Packages {
    root: PathBuf,
}

impl Packages {
    /// Downloads and unpacks `packages` below `directory`, which is emptied first. Libraries whose name begins with
    /// one of `without` are left out.
    pub fn fetch(directory: &Path, packages: &[&str], without: &[&str]) -> Result<Packages> {
        // `loaded_libraries` recognizes only absolute paths.
        let directory = std::path::absolute(directory)?;
        if directory.exists() {
            std::fs::remove_dir_all(&directory).with_context(|| format!("remove {}", directory.display()))?;
        }
        let root = directory.join("root");
        let archives = directory.join("archives");
        std::fs::create_dir_all(&root).with_context(|| format!("create {}", root.display()))?;
        std::fs::create_dir_all(&archives)?;

        let graph =
            run(Command::new("apt-cache").args(["depends", "--recurse", "--important"]).args(packages))?;
        let installed = installed_packages()?;
        let wanted = with_libraries(packages, &graph, |library| {
            !installed.contains(library) && !without.iter().any(|prefix| library.starts_with(prefix))
        });

        run(Command::new("apt-get")
            .args(["download", "-q", "-o", "APT::Sandbox::User=root"])
            .args(&wanted)
            .current_dir(&archives))
        .context("download the packages; if their list is out of date, run sudo apt-get update")?;

        unpack(&archives, &root)?;
        Ok(Packages { root })
    }

    /// The local path of a file from the packages. Since Debian 13, those of `/bin` and `/lib` are below `/usr`.
    pub fn path(&self, path: &str) -> PathBuf {
        let path = path.trim_start_matches('/');
        let moved = self.root.join("usr").join(path);
        if moved.exists() && !self.root.join(path).exists() { moved } else { self.root.join(path) }
    }

    /// Adds a program of the packages with the libraries it loads, at the paths it has in the packages.
    pub fn program(&self, image: &mut oci_image::Image, path: &str) -> Result<()> {
        let program = self.path(path);
        image.copy(&program, path)?;
        let libraries = [
            "lib/x86_64-linux-gnu",
            "usr/lib/x86_64-linux-gnu",
            "lib/aarch64-linux-gnu",
            "usr/lib/aarch64-linux-gnu",
        ]
        .map(|d| self.root.join(d).display().to_string())
        .join(":");
        let output = Command::new("ldd")
            .arg(&program)
            .env("LD_LIBRARY_PATH", libraries)
            .output()
            .context("run ldd")?;
        let text = String::from_utf8_lossy(&output.stdout);
        if text.contains("not found") {
            bail!("{path} lacks a library:\n{text}");
        }
        for library in loaded_libraries(&text) {
            let inside =
                library.strip_prefix(&self.root).map_or(library.to_owned(), |p| Path::new("/").join(p));
            image.copy(library, inside)?;
        }
        Ok(())
    }
}

/// The version in the name of the package that `name` depends on, such as 15 for `postgresql` and `postgresql-15`.
pub fn default_version(name: &str) -> Result<u32> {
    let output = Command::new("apt-cache").args(["depends", name]).output().context("run apt-cache")?;
    let text = String::from_utf8_lossy(&output.stdout);
    let version = |word: &str| word.strip_prefix(name)?.strip_prefix('-')?.parse().ok();
    text.split_whitespace()
        .find_map(version)
        .with_context(|| format!("apt knows no {name}; run apt-get update first"))
}

/// The paths in the output of `ldd`.
fn loaded_libraries(ldd: &str) -> impl Iterator<Item = &Path> {
    ldd.lines().filter_map(|line| {
        let (library, _address) = line.rsplit_once(" (0x")?;
        let path = library.split_once(" => ").map_or(library.trim_start(), |(_name, path)| path);
        path.starts_with('/').then(|| Path::new(path))
    })
}

/// `packages` and the needed libraries that they lead to in `graph`, which is the output of `apt-cache depends`.
fn with_libraries<'a>(
    packages: &[&'a str],
    graph: &'a str,
    is_needed: impl Fn(&str) -> bool,
) -> BTreeSet<&'a str> {
    let dependencies = parse_dependencies(graph);

    let mut found = BTreeSet::new();
    let mut pending = packages.to_vec();
    while let Some(package) = pending.pop() {
        if found.insert(package) {
            let direct = dependencies.get(package).into_iter().flatten().copied();
            pending.extend(direct.filter(|name| name.starts_with("lib") && is_needed(name)));
        }
    }
    found
}

/// Each package's direct dependencies, with the first provider in the place of a virtual package.
fn parse_dependencies(graph: &str) -> BTreeMap<&str, Vec<&str>> {
    let mut dependencies: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    let mut package = "";
    let mut lines = graph.lines().peekable();

    while let Some(line) = lines.next() {
        if !line.starts_with(' ') {
            package = line;
        } else if let Some((_, name)) = line.split_once("Depends: ") {
            let provider = lines.next_if(|next| name.starts_with('<') && next.starts_with("    "));
            dependencies.entry(package).or_default().push(provider.map_or(name, str::trim));
        }
    }
    dependencies
}

/// The packages that are installed for this machine's own architecture.
fn installed_packages() -> Result<BTreeSet<String>> {
    let format = "${db:Status-Status} ${Architecture} ${Package}\n";
    let list = run(Command::new("dpkg-query").args(["-W", "-f", format]))?;

    let prefix = format!("installed {} ", oci_image::architecture());
    Ok(list.lines().filter_map(|line| line.strip_prefix(&prefix)).map(str::to_owned).collect())
}

/// Unpacks all archives at once, since decompression takes most of a build's time.
fn unpack(archives: &Path, root: &Path) -> Result<()> {
    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for archive in std::fs::read_dir(archives)? {
            let archive = archive?.path();
            threads.push(scope.spawn(move || run(Command::new("dpkg-deb").arg("-x").arg(archive).arg(root))));
        }
        threads.into_iter().try_for_each(|thread| thread.join().unwrap().map(drop))
    })
}

/// Returns the command's output, untranslated.
fn run(command: &mut Command) -> Result<String> {
    let program = command.get_program().to_string_lossy().into_owned();
    let output = command.env("LC_ALL", "C").output().with_context(|| format!("run {program}"))?;
    if !output.status.success() {
        bail!("{program} failed: {}", String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_libraries_that_the_programs_lead_to_are_fetched() {
        let graph = "\
server
  Depends: perl
  Depends: libllvm
  PreDepends: libsystemd
    libelogind
  Depends: <libssl>
    libssl-t64
perl
  Depends: libgdbm
libllvm
  Depends: libz3
libsystemd
  Depends: libcap
libcap
  Depends: libsystemd
";
        let found = with_libraries(&["server"], graph, |library| library != "libllvm");
        assert_eq!(found, BTreeSet::from(["server", "libsystemd", "libcap", "libssl-t64"]));
    }

    #[test]
    fn libraries_are_found_in_a_directory_with_a_space() {
        let ldd = "\tlinux-vdso.so.1 (0x01)\n\tlibpq.so => /my code/libpq.so (0x02)\n\t/lib64/ld.so (0x03)\n";
        assert_eq!(
            Vec::from_iter(loaded_libraries(ldd)),
            ["/my code/libpq.so", "/lib64/ld.so"].map(Path::new)
        );
    }
}
