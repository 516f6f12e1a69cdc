//! Sets a release build's linker options, and records its commit.

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    let is = |name: &str, value: &str| std::env::var(name).is_ok_and(|v| v == value);
    if is("CARGO_CFG_TARGET_OS", "linux") && is("CARGO_CFG_TARGET_ENV", "gnu") && is("OPT_LEVEL", "s") {
        // Cargo does not strip a binary whose package has its own optimization level.
        println!("cargo:rustc-link-arg-bins=-Wl,--strip-all");
        // Generic code leaves many identical functions. lld, Rust's own linker, folds them; GNU ld cannot.
        if linker_accepts("-Wl,--icf=all") {
            println!("cargo:rustc-link-arg-bins=-Wl,--icf=all");
        }
    }
    // Development builds change more often than commits do, and would be linked anew for each.
    if is("PROFILE", "release") {
        commit();
    }
}

/// Whether an empty program links with this argument, by the linker and flags of this build.
fn linker_accepts(argument: &str) -> bool {
    let variable = |name: &str| std::env::var(name).unwrap_or_default();
    let source = format!("{}/probe.rs", variable("OUT_DIR"));
    let mut rustc = std::process::Command::new(variable("RUSTC"));
    rustc.args([&source, "--out-dir", &variable("OUT_DIR"), "--target", &variable("TARGET")]);
    rustc.args(variable("CARGO_ENCODED_RUSTFLAGS").split('\x1f').filter(|flag| !flag.is_empty()));
    rustc.args(std::env::var("RUSTC_LINKER").map(|linker| format!("-Clinker={linker}")));
    rustc.arg(format!("-Clink-arg={argument}"));
    std::fs::write(&source, "fn main() {}").is_ok()
        && rustc.output().is_ok_and(|output| output.status.success())
}

/// The commit for `isopod version`, from the environment where the source has no history.
fn commit() {
    println!("cargo:rerun-if-env-changed=ISOPOD_COMMIT");
    if std::env::var_os("ISOPOD_COMMIT").is_some() {
        return;
    }
    let git = |arguments: &[&str]| {
        let output = std::process::Command::new("git").args(arguments).output().ok()?;
        let text = String::from_utf8(output.stdout).ok()?.trim().to_owned();
        (output.status.success() && !text.is_empty()).then_some(text)
    };
    if let Some(commit) = git(&["rev-parse", "HEAD"]) {
        println!("cargo:rustc-env=ISOPOD_COMMIT={commit}");
    }
    let head = git(&["rev-parse", "--git-path", "HEAD"]);
    let branch = git(&["symbolic-ref", "HEAD"]).and_then(|branch| git(&["rev-parse", "--git-path", &branch]));
    for path in [head, branch].into_iter().flatten() {
        println!("cargo:rerun-if-changed={path}");
    }
}
