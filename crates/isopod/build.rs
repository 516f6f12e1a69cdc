//! Records a release build's commit.

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    // Development builds change more often than commits do, and would be linked anew for each.
    if std::env::var("PROFILE").is_ok_and(|profile| profile == "release") {
        commit();
    }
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
