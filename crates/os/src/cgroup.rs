//! The memory limit of this process's control group, in cgroup v1 or v2. Not available on a simulated machine.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use crate::host::is_simulated;

/// cgroup v1 reports "no limit" as a number just below 2^63.
const UNLIMITED_BYTES: u64 = 1 << 62;

/// In cgroup v1, the line of `memory.stat` with the lowest limit of all ancestors, including those that a container cannot
/// see.
const V1_HIERARCHICAL: &str = "hierarchical_memory_limit ";

const V1_FILES: &[&str] = &["memory.limit_in_bytes", "memory.stat"];
const V2_FILES: &[&str] = &["memory.max", "memory.high"];

/// Returns the lowest memory limit of this process's cgroup and its ancestors; `None` if there is none. Each
/// call reads the limits again, because a running container can be resized.
///
/// `memory.high` counts as a limit: above it, the kernel throttles a process so much that it stops responding.
pub fn memory_limit_bytes() -> Option<u64> {
    static FILES: LazyLock<Vec<PathBuf>> = LazyLock::new(|| {
        let read = |path| fs::read_to_string(path).unwrap_or_default();
        limit_files(&read("/proc/self/cgroup"), &read("/proc/self/mountinfo"))
    });
    if is_simulated() { None } else { lowest_limit(&FILES) }
}

fn lowest_limit(files: &[PathBuf]) -> Option<u64> {
    let limit = |file| {
        let text = fs::read_to_string(file).ok()?;
        let number = text.lines().find_map(|line| line.strip_prefix(V1_HIERARCHICAL)).unwrap_or(&text);
        number.trim().parse().ok()
    };
    files.iter().filter_map(limit).filter(|bytes| *bytes < UNLIMITED_BYTES).min()
}

/// Decodes a path of `mountinfo`, in which the kernel escapes four characters. systemd puts backslashes into the names
/// of groups.
fn unescape(path: &str) -> PathBuf {
    path.replace(r"\040", " ").replace(r"\011", "\t").replace(r"\012", "\n").replace(r"\134", r"\").into()
}

/// Returns the files that may limit a process, given the contents of its `cgroup` and `mountinfo` in `/proc`.
fn limit_files(cgroups: &str, mounts: &str) -> Vec<PathBuf> {
    let has = |list: &str, item: &str| list.split(',').any(|listed| listed == item);
    let files = |mount: &str| {
        let fields: Vec<_> = mount.split(' ').collect();
        let (root, mount_point, controller, names) = match fields[..] {
            [_, _, _, root, point, .., "-", "cgroup2", _, _] => (root, point, "", V2_FILES),
            [_, _, _, root, point, .., "-", "cgroup", _, options] if has(options, "memory") => {
                (root, point, "memory", V1_FILES)
            }
            _ => return None,
        };
        let mut groups = cgroups.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
        let (_, group) = groups.find(|(controllers, _)| has(controllers, controller))?;
        // In a container, the root of the mount may be the container's own group.
        let groups = Path::new(group).strip_prefix(unescape(root)).ok()?.ancestors();
        let dirs = groups.map(|group| unescape(mount_point).join(group));
        Some(dirs.flat_map(|dir| names.iter().map(move |name| dir.join(name))).collect::<Vec<_>>())
    };
    mounts.lines().filter_map(files).flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_is_the_lowest_of_a_group_and_its_ancestors() {
        let v1 = "cgroup cgroup rw,memory";
        let v2 = "cgroup2 cgroup2 rw";
        let v1_file = "memory.limit_in_bytes";
        let v2_file = "memory.max";
        let none = "9223372036854771712";
        for (cgroups, root, kind, file, [top, parent, own], expected) in [
            ("0::/a/b", "/", v2, v2_file, ["max", "5", "7"], Some(5)),
            ("0::/a/b", "/", v2, v2_file, ["max", "max", "max"], None),
            ("0::/", "/", v2, v2_file, ["9", "5", "7"], Some(9)),
            ("5:cpu:/\n4:memory:/a/b\n0::/", "/", v1, v1_file, [none, none, "7"], Some(7)),
            ("4:memory:/a/b", "/", v1, v1_file, [none, none, none], None),
            ("4:memory:/docker/1", "/docker/1", v1, v1_file, ["9", "5", "7"], Some(9)),
        ] {
            let dir = tempfile::tempdir().unwrap();
            fs::create_dir_all(dir.path().join("a/b")).unwrap();
            for (group, limit) in [("", top), ("a", parent), ("a/b", own)] {
                fs::write(dir.path().join(group).join(file), format!("{limit}\n")).unwrap();
            }
            let mounts = format!("40 36 0:36 {root} {} rw shared:9 - {kind}\n", dir.path().display());
            assert_eq!(lowest_limit(&limit_files(cgroups, &mounts)), expected, "{cgroups}");
        }
    }

    #[test]
    fn a_container_learns_the_limit_of_a_parent_that_it_cannot_see() {
        let dir = tempfile::tempdir().unwrap();
        let stat = "cache 0\nhierarchical_memory_limit 512\nhierarchical_memsw_limit 256\n";
        fs::write(dir.path().join("memory.stat"), stat).unwrap();
        fs::write(dir.path().join("memory.limit_in_bytes"), "9223372036854771712\n").unwrap();
        let mounts = format!("40 36 0:36 /task/1 {} ro - cgroup cgroup rw,memory\n", dir.path().display());
        assert_eq!(lowest_limit(&limit_files("4:memory:/task/1", &mounts)), Some(512));
    }

    #[test]
    fn the_paths_of_a_mount_are_unescaped() {
        let mounts = r"40 36 0:36 /a\134x2db\134040.slice /c\040groups rw - cgroup2 cgroup2 rw";
        let files = limit_files(r"0::/a\x2db\040.slice/d", mounts);
        assert_eq!(files.first(), Some(&PathBuf::from("/c groups/d/memory.max")));
    }

    #[test]
    fn the_lower_of_memory_high_and_memory_max_is_the_limit() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("a/b")).unwrap();
        let mounts = format!("40 36 0:36 / {} rw - cgroup2 cgroup2 rw\n", dir.path().display());
        let files = limit_files("0::/a/b", &mounts);
        for (file, limit, expected) in [
            ("a/b/memory.high", "max", None),
            ("a/b/memory.max", "9", Some(9)),
            ("a/b/memory.high", "10", Some(9)),
            ("a/b/memory.high", "8", Some(8)),
            ("a/memory.high", "7", Some(7)),
        ] {
            fs::write(dir.path().join(file), limit).unwrap();
            assert_eq!(lowest_limit(&files), expected, "{file}: {limit}");
        }
    }
}
