use std::collections::BTreeMap;
use std::path::PathBuf;

use lograft_mem_os::MemOs;

use super::*;

/// Both directories have a snapshot of the same name.
const OLD: [&str; 5] =
    [META_FILE, LOG_MARKER_FILE, "0000000000000001.log", "0000000000000009.db", "0000000000000014.db"];
const NEW: [&str; 2] = [META_FILE, "0000000000000014.db"];

fn path(name: &str) -> PathBuf {
    Path::new("/data").join(name)
}

fn files(names: &[&str], contents: &str) -> BTreeMap<String, Vec<u8>> {
    names.iter().map(|name| ((*name).to_owned(), contents.into())).collect()
}

fn files_in(os: &MemOs, dir: &Path) -> BTreeMap<String, Vec<u8>> {
    let read = |name: String| (name.clone(), os.contents(&dir.join(name)).unwrap());
    data_files(os, dir).unwrap().map(read).collect()
}

/// Does what a start does: it finishes a swap, or else converts the original files again.
fn run(os: &MemOs) -> io::Result<()> {
    let dir = Path::new("/data");
    finish(os, dir)?;
    if os.contents(&path(META_FILE)).unwrap() == b"new" {
        return Ok(());
    }

    assert!(OLD.iter().all(|name| os.contents(&path(name)).unwrap() == b"old"));
    for (name, contents) in files(&NEW, "new") {
        os.put(&path("new").join(name), contents);
    }
    begin(os, dir, &path("new"), &path("kept"))?;
    finish(os, dir)
}

#[test]
fn a_swap_survives_a_kill_or_a_power_cut_at_any_step() {
    for steps in 0.. {
        let os = MemOs::new();
        for (name, contents) in files(&OLD, "old") {
            os.put(&path(&name), contents);
        }
        os.stop_after(steps);
        let is_complete = run(&os).is_ok();

        for restarted in (0..8).map(|seed| os.crash(seed)).chain([os.kill()]) {
            run(&restarted).unwrap();
            let restarted = restarted.crash(0);
            assert_eq!(files_in(&restarted, Path::new("/data")), files(&NEW, "new"), "{steps}");
            assert_eq!(files_in(&restarted, &path("kept")), files(&OLD, "old"), "{steps}");
        }
        if is_complete {
            break;
        }
    }
}
