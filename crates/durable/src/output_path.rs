//! Keeps the files that commands write out of the parts of a data directory that a node deletes or moves.

use std::io;
use std::path::{Component, Path, PathBuf};

use crate::store::is_reserved_name;

/// The most symbolic links that are followed in one path. Linux has the same limit, so a path with more cannot be written.
const MAX_SYMLINKS: u32 = 40;

/// Checks that a command can store its output at `path`. The check covers the data directory of any node, not only that of the
/// command's node.
///
/// # Errors
/// A reset, a repair or a start of a node would delete or move the output.
pub fn check_output_path(path: &Path) -> io::Result<()> {
    let mut symlinks_left = MAX_SYMLINKS;
    let resolved = resolve(&std::path::absolute(path)?, &mut symlinks_left);
    for entry in resolved.ancestors() {
        if let (Some(dir), Some(name)) = (entry.parent(), entry.file_name())
            && is_reserved_name(&name.to_string_lossy())
            && ["identity", "lock"].iter().all(|file| dir.join(file).is_file())
        {
            return Err(io::Error::other(format!(
                "{} is reserved for a node's own data, which a reset or a repair deletes. Use a path outside {}",
                entry.display(),
                dir.display()
            )));
        }
    }
    Ok(())
}

/// Resolves the symbolic links and `..` components of an absolute path. Unlike `canonicalize`, it accepts a path that does not exist.
fn resolve(path: &Path, symlinks_left: &mut u32) -> PathBuf {
    let mut resolved = PathBuf::new();
    for component in path.components() {
        if component == Component::ParentDir {
            resolved.pop();
            continue;
        }
        resolved.push(component);
        if *symlinks_left > 0
            && let Ok(target) = resolved.read_link()
        {
            *symlinks_left -= 1;
            resolved.pop();
            resolved = resolve(&resolved.join(target), symlinks_left);
        }
    }
    resolved
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::check_output_path;

    #[test]
    fn only_paths_that_resolve_to_a_nodes_own_files_are_refused() {
        let root = tempfile::tempdir().unwrap();
        let path = |name: &str| root.path().join(name);
        fs::create_dir_all(path("data/snapshots")).unwrap();
        for file in ["data/identity", "data/lock"] {
            fs::write(path(file), "").unwrap();
        }
        for (link, target) in [("link", "data/snapshots"), ("dangling", "link/missing"), ("loop", "loop/loop")] {
            symlink(target, path(link)).unwrap();
        }
        for name in [
            "data/snapshots",
            "data/transfers/daily/new",
            "data/last-backup.wmqbackup",
            "data/missing/../log/x",
            "link/x",
            "link/../history",
            "dangling",
        ] {
            assert!(check_output_path(&path(name)).is_err(), "{name}");
        }
        for name in ["snapshots", "data/backup/log", "data/x.wmqbackup", "link/../backup", "loop"] {
            assert!(check_output_path(&path(name)).is_ok(), "{name}");
        }
    }
}
