//! The programs' images, made of packages. Each has only its program, and is pushed on top of BusyBox.

use std::fs::{self, File};
use std::io::BufWriter;
use std::path::{Path, PathBuf};
use std::process::Command;

use oci_image::{Image, RunConfig};
use testkit::packages::{Packages, default_version};

use crate::machine::output;
use crate::sandbox::{self, path_with};

/// Where `make test-all` installs conda-forge's programs.
const VAULT_PROGRAM: &str = "/usr/local/lib/isopod-vault/bin/vault";
const TRAEFIK_PROGRAM: &str = "/usr/local/lib/isopod-traefik/bin/traefik";
const NODE_PROGRAM: &str = "/usr/local/lib/isopod-nodejs/bin/node";

/// Debian's own. The one in `PATH` may have another version than Debian's packages.
const PYTHON: &str = "/usr/bin/python3";
const PIP: &str = "/usr/lib/python3/dist-packages/pip";
/// The libraries that wheels expect of every system.
const LIBRARIES_OF_WHEELS: [&str; 5] =
    ["libdl.so.2", "libpthread.so.0", "librt.so.1", "libgcc_s.so.1", "libstdc++.so.6"];

const DEBIAN_KEYS: &str = "/usr/share/keyrings/debian-archive-keyring.gpg";

pub struct Recipe {
    /// Of the image, and of the program's namespace and Service.
    pub name: &'static str,
    /// Part of the archive's name, so that a new version is built anew. docs/guides/add-ons.md lists the versions.
    version: &'static str,
    /// Files that `scripts/install-dependencies all` installs.
    needs: &'static [&'static str],
    /// Takes the version, and an empty directory for downloads.
    assemble: fn(&str, &Path) -> Image,
}

pub const PATRONI: Recipe = Recipe { name: "patroni", version: "4.1.6", needs: &[PIP], assemble: patroni };
pub const KOPF: Recipe = Recipe { name: "kopf", version: "1.45.2", needs: &[PIP], assemble: kopf };
pub const VAULT: Recipe =
    Recipe { name: "vault", version: "2.0.1", needs: &[VAULT_PROGRAM], assemble: vault };
pub const TRAEFIK: Recipe =
    Recipe { name: "traefik", version: "3.7.1", needs: &[TRAEFIK_PROGRAM], assemble: traefik };
pub const JUPYTERHUB: Recipe =
    Recipe { name: "jupyterhub", version: "5.5.4", needs: &[PIP, NODE_PROGRAM], assemble: jupyterhub };
/// Debian sid keeps only its latest package, so the test prints the exact version.
pub const PROMETHEUS: Recipe =
    Recipe { name: "prometheus", version: "3", needs: &[DEBIAN_KEYS], assemble: prometheus };

impl Recipe {
    pub fn archive(&self) -> PathBuf {
        sandbox::images().join(format!("{}-{}.tar", self.name, self.version))
    }

    /// A file that the image needs and this machine lacks.
    pub fn lack(&self) -> Option<&'static str> {
        self.needs.iter().copied().find(|path| !Path::new(path).exists())
    }

    /// Writes the archive, unless it exists. If something is lacking, the test itself reports that.
    pub fn build(&self) {
        if self.archive().exists() || self.lack().is_some() {
            return;
        }

        let scratch = tempfile::tempdir_in(sandbox::images().canonicalize().unwrap()).unwrap();
        let image = (self.assemble)(self.version, scratch.path());

        let partial = scratch.path().join("image.tar");
        image.write(self.name, BufWriter::new(File::create(&partial).unwrap())).unwrap();
        fs::rename(partial, self.archive()).unwrap();
    }
}

/// An image without files, which runs as BusyBox's account `service`.
fn empty(program_directories: &str) -> Image {
    Image::new(RunConfig {
        env: vec![format!("PATH={program_directories}:/usr/bin:/bin"), "HOME=/tmp".into()],
        user: "999:999".into(),
        ..RunConfig::default()
    })
}

fn patroni(version: &str, scratch: &Path) -> Image {
    let major = default_version("postgresql").unwrap();
    let (server, client) = (format!("postgresql-{major}"), format!("postgresql-client-{major}"));
    let packages = Packages::fetch(&scratch.join("postgresql"), &[&server, &client], &["libllvm"]).unwrap();

    let home = format!("/usr/lib/postgresql/{major}");
    let mut image = empty(&format!("/opt/python/bin:{home}/bin"));
    let programs = ["postgres", "initdb", "pg_ctl", "pg_basebackup", "pg_controldata", "pg_isready"];
    for program in programs.into_iter().chain(["pg_rewind", "pg_waldump", "psql"]) {
        packages.program(&mut image, &format!("{home}/bin/{program}")).unwrap();
    }
    for module in ["dict_snowball", "plpgsql", "libpqwalreceiver"] {
        packages.program(&mut image, &format!("{home}/lib/{module}.so")).unwrap();
    }
    let share = format!("/usr/share/postgresql/{major}");
    image.copy_tree(packages.path(&share), &share).unwrap();

    add_python(&mut image, scratch, &[&format!("patroni[kubernetes]=={version}"), "psycopg2-binary==2.9.13"]);
    image
}

/// This image is complete without BusyBox.
fn kopf(version: &str, scratch: &Path) -> Image {
    let mut image = empty("/opt/python/bin");
    add_python(&mut image, scratch, &[&format!("kopf=={version}")]);
    image
}

fn vault(_version: &str, _scratch: &Path) -> Image {
    let mut image = empty("/usr/local/bin");
    image.copy(VAULT_PROGRAM, "/usr/local/bin/vault").unwrap();
    image
}

/// The program needs glibc's loader, which BusyBox's image has.
fn traefik(_version: &str, _scratch: &Path) -> Image {
    let mut image = empty("/usr/local/bin");
    image.copy(TRAEFIK_PROGRAM, "/usr/local/bin/traefik").unwrap();
    image
}

/// The hub, its proxy and the users' servers share this image.
fn jupyterhub(version: &str, scratch: &Path) -> Image {
    let node = Path::new(NODE_PROGRAM);
    let node_directory = node.parent().unwrap();
    let mut image =
        empty(&format!("/opt/python/bin:/opt/proxy/node_modules/.bin:{}", node_directory.display()));

    let hub = format!("jupyterhub=={version}");
    add_python(&mut image, scratch, &[&hub, "jupyterhub-kubespawner==7.1.0", "jupyter-server==2.21.3"]);

    image.copy(node, node).unwrap().link("/usr/bin/env", "/bin/busybox");
    for library in oci_image::shared_libraries(node).unwrap() {
        // An archive's paths may not contain "..".
        image.copy(&library, library.to_string_lossy().replace("/bin/../", "/")).unwrap();
    }

    let proxy = scratch.join("proxy");
    let mut npm = Command::new("npm");
    npm.args(["install", "--ignore-scripts", "--no-audit", "configurable-http-proxy@5.4.0"]);
    output(npm.arg("--prefix").arg(&proxy).env("PATH", path_with(&[node_directory])));
    image.copy_tree(proxy, "/opt/proxy").unwrap();
    image
}

/// No stable release of Debian has Prometheus 3, and neither has conda-forge.
fn prometheus(version: &str, scratch: &Path) -> Image {
    // apt gets sources, lists and a cache of its own, so that the machine's packages stay as they are.
    let source = format!("deb [signed-by={DEBIAN_KEYS}] http://deb.debian.org/debian sid main\n");
    fs::write(scratch.join("sources.list"), source).unwrap();
    fs::create_dir_all(scratch.join("lists/partial")).unwrap();
    let directory = scratch.display();
    let options = [
        format!("-oDir::Etc::SourceList={directory}/sources.list"),
        "-oDir::Etc::SourceParts=-".to_owned(),
        format!("-oDir::State::Lists={directory}/lists"),
        format!("-oDir::Cache={directory}"),
        "-oAPT::Sandbox::User=root".to_owned(),
        "-oAPT::Update::Error-Mode=any".to_owned(),
    ];
    output(Command::new("apt-get").args(&options).arg("update"));
    output(Command::new("apt-get").args(&options).args(["download", "prometheus"]).current_dir(scratch));

    let prefix = format!("prometheus_{version}.");
    let package =
        files_in(scratch).find(|name| name.starts_with(&prefix)).expect("a package of that version");
    output(Command::new("dpkg-deb").args(["-x", &package, "root"]).current_dir(scratch));

    let mut image = empty("/usr/local/bin");
    image.copy_tree(scratch.join("root/usr/share/prometheus"), "/usr/share/prometheus").unwrap();
    image.copy(scratch.join("root/usr/bin/prometheus"), "/usr/local/bin/prometheus").unwrap();
    image
}

/// Adds Debian's Python, and these `requirements` from PyPI in `/opt/python`.
fn add_python(image: &mut Image, scratch: &Path, requirements: &[&str]) {
    let python = fs::read_link(PYTHON).expect("the link to Python").display().to_string();
    let names = [format!("{python}-minimal"), format!("lib{python}-minimal"), format!("lib{python}-stdlib")];
    let packages =
        Packages::fetch(&scratch.join("python"), &names.each_ref().map(String::as_str), &[]).unwrap();
    let standard = format!("/usr/lib/{python}");

    let installed = scratch.join("wheels");
    let mut pip = Command::new(PYTHON);
    output(pip.args(["-m", "pip", "install", "--no-compile", "--target"]).arg(&installed).args(requirements));

    // An image keeps no modification times, by which Python would otherwise find its bytecode outdated at every start.
    // Some packages have templates that do not compile, so the exit code says nothing.
    let mut compile = Command::new(PYTHON);
    compile.args(["-m", "compileall", "-qq", "--invalidation-mode", "unchecked-hash"]);
    compile.arg(packages.path(&standard)).arg(&installed).status().expect("run Python");

    image
        .copy_tree(packages.path(&standard), &standard)
        .unwrap()
        .copy_tree(installed, "/opt/python")
        .unwrap();
    image.link(PYTHON, &python).config.env.push("PYTHONPATH=/opt/python".into());
    packages.program(image, &format!("/usr/bin/{python}")).unwrap();

    let extensions = format!("{standard}/lib-dynload");
    for name in files_in(&packages.path(&extensions)) {
        packages.program(image, &format!("{extensions}/{name}")).unwrap();
    }
    for name in LIBRARIES_OF_WHEELS {
        let path = format!("/usr/lib/{}-linux-gnu/{name}", std::env::consts::ARCH);
        image.copy(&path, &path).unwrap();
    }
}

fn files_in(directory: &Path) -> impl Iterator<Item = String> + use<> {
    fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().file_name().to_string_lossy().into_owned())
}
