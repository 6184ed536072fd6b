//! Memory figures from `/proc` and from control groups.

use std::path::{Component, Path};

/// The mount point of the control groups.
const CGROUP_ROOT: &str = "/sys/fs/cgroup";

/// The memory available to this process in bytes: the smallest of the physical memory and the control group limits.
#[must_use]
pub fn total_memory_bytes() -> Option<u64> {
    let physical = read("/proc/meminfo").and_then(|meminfo| kibibytes_field(&meminfo, "MemTotal:"));
    let cgroups = read("/proc/self/cgroup").unwrap_or_default();
    smallest_limit(physical, &cgroups, |path| read(path))
}

/// The resident set size of this process in bytes.
#[must_use]
pub fn resident_bytes() -> Option<u64> {
    kibibytes_field(&read("/proc/self/status")?, "VmRSS:")
}

/// The part of [`resident_bytes`] that belongs to mapped files, mainly the program's code.
#[must_use]
pub fn mapped_bytes() -> Option<u64> {
    kibibytes_field(&read("/proc/self/status")?, "RssFile:")
}

/// The smallest of `physical` and the limits of the control groups in `/proc/self/cgroup`. A limit also applies to
/// subgroups, so all ancestors are checked. `read` returns the contents of a file.
fn smallest_limit(
    physical: Option<u64>,
    proc_self_cgroup: &str,
    read: impl Fn(&Path) -> Option<String>,
) -> Option<u64> {
    let mut smallest = physical;
    for line in proc_self_cgroup.lines() {
        // "hierarchy:controllers:path"; version 2 is hierarchy 0 without controllers.
        let mut fields = line.splitn(3, ':');
        let (Some(hierarchy), Some(controllers), Some(path)) = (fields.next(), fields.next(), fields.next()) else {
            continue;
        };
        let (mount, file) = if hierarchy == "0" && controllers.is_empty() {
            (Path::new(CGROUP_ROOT).to_owned(), "memory.max")
        } else if controllers.split(',').any(|controller| controller == "memory") {
            (Path::new(CGROUP_ROOT).join("memory"), "memory.limit_in_bytes")
        } else {
            continue;
        };
        // In a container, the path may be the host's while the container's group is mounted at the root. Missing files
        // are ignored, and the root is one of the ancestors.
        let path = Path::new(path);
        if path.components().any(|part| part == Component::ParentDir) {
            continue;
        }
        for group in path.ancestors() {
            let group = group.strip_prefix("/").unwrap_or(group);
            // "No limit" is `max` in version 2, and a number near 2^63 in version 1.
            let limit = read(&mount.join(group).join(file)).and_then(|content| content.trim().parse().ok());
            smallest = [smallest, limit].into_iter().flatten().min();
        }
    }
    smallest
}

/// The value of a line `NAME:   123 kB`, in bytes.
fn kibibytes_field(content: &str, name: &str) -> Option<u64> {
    let line = content.lines().find_map(|line| line.strip_prefix(name))?;
    let kibibytes: u64 = line.trim().strip_suffix("kB")?.trim_end().parse().ok()?;
    kibibytes.checked_mul(1024)
}

fn read(path: impl AsRef<Path>) -> Option<String> {
    std::fs::read_to_string(path).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn fields_of_proc_are_in_kibibytes() {
        assert_eq!(
            kibibytes_field("MemTotal:       24576000 kB\nMemFree: 1 kB\n", "MemTotal:"),
            Some(24_576_000 * 1024)
        );
        assert_eq!(kibibytes_field("VmHWM:\t  9 kB\nVmRSS:\t    4096 kB\n", "VmRSS:"), Some(4 << 20));
        assert_eq!(kibibytes_field("MemTotal: much\n", "MemTotal:"), None);
        assert_eq!(kibibytes_field("", "MemTotal:"), None);
    }

    fn limit(physical: u64, cgroup: &str, files: &[(&str, &str)]) -> Option<u64> {
        smallest_limit(Some(physical), cgroup, |path| {
            let path = path.to_str().expect("ASCII");
            files.iter().find(|(name, _)| *name == path).map(|(_, content)| (*content).to_owned())
        })
    }

    #[test]
    fn container_limit_of_version_2_applies_when_smaller() {
        let files = [("/sys/fs/cgroup/memory.max", "2147483648\n")];
        assert_eq!(limit(8 * GIB, "0::/\n", &files), Some(2 * GIB));
        assert_eq!(limit(GIB, "0::/\n", &files), Some(GIB));
        assert_eq!(limit(8 * GIB, "0::/\n", &[("/sys/fs/cgroup/memory.max", "max\n")]), Some(8 * GIB));
    }

    #[test]
    fn limit_of_a_parent_group_applies() {
        let files = [
            ("/sys/fs/cgroup/system.slice/memory.max", "1073741824\n"),
            ("/sys/fs/cgroup/system.slice/warrenmq.service/memory.max", "max\n"),
        ];
        assert_eq!(limit(8 * GIB, "0::/system.slice/warrenmq.service\n", &files), Some(GIB));
    }

    #[test]
    fn limit_of_version_1_applies_wherever_the_container_mounts_it() {
        let cgroup = "12:cpu,cpuacct:/docker/abc\n5:memory:/docker/abc\n1:name=systemd:/docker/abc\n";
        let inside = [("/sys/fs/cgroup/memory/memory.limit_in_bytes", "1073741824\n")];
        assert_eq!(limit(8 * GIB, cgroup, &inside), Some(GIB));
        let outside = [("/sys/fs/cgroup/memory/docker/abc/memory.limit_in_bytes", "1073741824\n")];
        assert_eq!(limit(8 * GIB, cgroup, &outside), Some(GIB));
        let unlimited = [("/sys/fs/cgroup/memory/memory.limit_in_bytes", "9223372036854771712\n")];
        assert_eq!(limit(8 * GIB, cgroup, &unlimited), Some(8 * GIB));
    }

    #[test]
    fn malformed_cgroup_lines_are_ignored() {
        let files = [("/sys/fs/cgroup/memory.max", "1\n")];
        assert_eq!(limit(GIB, "nonsense\n0:\n0::/../../etc\n", &files), Some(GIB));
        assert_eq!(smallest_limit(None, "", |_| None), None);
    }
}
