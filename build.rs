//! Determines the commit that the binary reports. Only this package depends on it, so a new commit recompiles no library.

use std::path::Path;
use std::process::Command;

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}

fn commit_of_checkout() -> Option<String> {
    // A source archive can be unpacked inside an unrelated repository.
    if !Path::new(".git").exists() {
        return None;
    }
    // A packed branch has no file, but a commit also extends the reflog. Cargo would rerun every build for a missing file.
    let branch = git(&["symbolic-ref", "HEAD"]);
    for name in ["HEAD", "logs/HEAD"].into_iter().chain(branch.as_deref()) {
        if let Some(file) = git(&["rev-parse", "--git-path", name]).filter(|file| Path::new(file).exists()) {
            println!("cargo::rerun-if-changed={file}");
        }
    }
    git(&["rev-parse", "--short=8", "HEAD"])
}

fn main() {
    println!("cargo::rerun-if-env-changed=WARRENMQ_COMMIT");
    let given = std::env::var("WARRENMQ_COMMIT").ok().and_then(|it| it.split_whitespace().next().map(str::to_owned));
    let commit = given.or_else(commit_of_checkout);
    println!("cargo::rustc-env=WARRENMQ_BUILD_COMMIT={}", commit.as_deref().unwrap_or("unknown"));
}
