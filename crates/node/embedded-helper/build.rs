//! Builds `pod-helper` with a second cargo, since one build cannot give a single program its own panic strategy,
//! link-time optimization and features.
//!
//! That cargo works in a generated workspace. It therefore never writes to the source, and needs no library that the
//! outer build has not downloaded.
//!
//! A trial build saves that time: it compiles `pod-helper` first, and gives its absolute path in `EMBEDDED_POD_HELPER`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

#[path = "src/rustflags.rs"]
mod rustflags;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

struct Build {
    /// The root of Isopod's source.
    source: PathBuf,
    workspace: PathBuf,
    target: String,
}

fn main() -> Result<()> {
    let out_dir = PathBuf::from(env::var("OUT_DIR")?);
    let embedded = out_dir.join("pod-helper");

    println!("cargo:rerun-if-env-changed=EMBEDDED_POD_HELPER");
    if let Some(program) = env::var_os("EMBEDDED_POD_HELPER").map(PathBuf::from) {
        println!("cargo:rerun-if-changed={}", program.display());
        fs::copy(&program, embedded)
            .map_err(|error| format!("failed to copy {}: {error}", program.display()))?;
        return Ok(());
    }

    let build = Build {
        source: Path::new(&env::var("CARGO_MANIFEST_DIR")?).join("../../..").canonicalize()?,
        workspace: shared_directory(&out_dir).join("pod-helper"),
        target: env::var("TARGET")?,
    };

    // Builds with different profiles can run at the same time. Like cargo, go on where the file system has no locks.
    fs::create_dir_all(&build.workspace)?;
    let lock = fs::File::create(build.workspace.join("lock"))?;
    let _ = lock.lock();

    build.write_manifest()?;
    let program = build.compile()?;
    fs::copy(&program, embedded)?;

    for input in build.inputs(&program)? {
        println!("cargo:rerun-if-changed={}", input.display());
    }
    Ok(())
}

/// Cargo's target directory, if it can be found. The program is the same for all profiles and for clippy.
fn shared_directory(out_dir: &Path) -> &Path {
    // The longest form is TARGET_DIR/TRIPLE/PROFILE/build/PACKAGE/out.
    let mut parents = out_dir.ancestors().take(6);
    let is_cargos =
        |dir: &&Path| ["CACHEDIR.TAG", ".rustc_info.json"].iter().any(|name| dir.join(name).exists());
    parents.find(is_cargos).unwrap_or(out_dir)
}

impl Build {
    fn write_manifest(&self) -> Result<()> {
        let package = self.source.join("crates/node/pod-helper");
        let package = package.to_string_lossy().replace('\\', "\\\\").replace('"', "\\\"");
        let manifest = format!(
            r#"
            [workspace]

            [package]
            name = "program"
            edition = "2024"

            [[bin]]
            name = "program"
            path = "{package}/src/main.rs"

            [dependencies]
            pod-helper.path = "{package}"

            [profile.small]
            inherits = "release"
            opt-level = "s"
            lto = true
            codegen-units = 1
            panic = "abort"
            debug = false
            strip = true
            "#
        );
        Ok(fs::write(self.workspace.join("Cargo.toml"), manifest)?)
    }

    fn compile(&self) -> Result<PathBuf> {
        let mut cargo = self.cargo("build");
        cargo.args(["--profile", "small"]);
        if self.choose_downloaded_libraries()? {
            cargo.arg("--offline");
        }

        if !cargo.status()?.success() {
            return Err("failed to build pod-helper".into());
        }
        Ok(self.workspace.join(&self.target).join("small/program"))
    }

    /// Writes the lock file, and returns whether all its libraries are on this machine.
    fn choose_downloaded_libraries(&self) -> Result<bool> {
        let lock_file = self.workspace.join("Cargo.lock");
        let locked = fs::read(self.source.join("Cargo.lock"))?;

        // Without --locked, `cargo install` has downloaded the latest versions instead of the locked ones.
        for versions in [locked.as_slice(), b"version = 4\n"] {
            fs::write(&lock_file, versions)?;
            if self.cargo("tree").arg("--offline").output()?.status.success() {
                return Ok(true);
            }
        }

        fs::write(&lock_file, locked)?;
        Ok(false)
    }

    fn cargo(&self, subcommand: &str) -> Command {
        let mut cargo = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
        cargo.args([subcommand, "--target", &self.target]);
        cargo.arg("--manifest-path").arg(self.workspace.join("Cargo.toml"));
        // The source's configuration may name vendored libraries.
        cargo.current_dir(&self.source);

        let of_outer_build = [
            "CARGO_CFG_",
            "CARGO_INCREMENTAL",
            "CARGO_PROFILE_",
            "CARGO_RESOLVER_FEATURE_UNIFICATION",
            "RUSTC_WORKSPACE_WRAPPER",
        ];
        for (name, _) in env::vars_os() {
            if of_outer_build.iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
                cargo.env_remove(name);
            }
        }

        // The outer build holds the locks of its own directories.
        cargo.env("CARGO_TARGET_DIR", &self.workspace).env("CARGO_BUILD_BUILD_DIR", &self.workspace);
        cargo.env("CARGO_ENCODED_RUSTFLAGS", self.rustflags().join(rustflags::SEPARATOR));
        cargo
    }

    fn rustflags(&self) -> Vec<String> {
        let mut flags = Vec::from_iter(env::var("RUSTC_LINKER").map(|linker| format!("-Clinker={linker}")));
        flags.extend(rustflags::inherited(&env::var("CARGO_ENCODED_RUSTFLAGS").unwrap_or_default()));
        flags.push(format!("--remap-path-prefix={}=", self.source.display()));
        // Each page that the loader relocates would be private memory of every shim.
        flags.push("-Crelocation-model=static".into());
        flags
    }

    /// The source files that cargo lists for `program`, with their manifests and the lock file.
    fn inputs(&self, program: &Path) -> Result<BTreeSet<PathBuf>> {
        // A rule of make: the program, then its inputs, with a backslash before each space in a name.
        let rule = fs::read_to_string(program.with_extension("d"))?.replace("\\ ", "\0");
        let files = rule.trim_end().split(' ').skip(1).map(|name| self.source.join(name.replace('\0', " ")));

        let mut inputs = BTreeSet::from([self.source.join("Cargo.lock")]);
        for file in files.filter(|file| !file.starts_with(&self.workspace)) {
            let directories = file.ancestors().take_while(|path| path.starts_with(&self.source));
            inputs.extend(directories.map(|path| path.join("Cargo.toml")).filter(|path| path.exists()));
            inputs.insert(file);
        }
        Ok(inputs)
    }
}
