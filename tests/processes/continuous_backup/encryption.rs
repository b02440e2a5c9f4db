//! Encrypted backups: continuous ones, and files.

use bytes::Bytes;
use tempfile::TempDir;

use super::*;

pub(super) struct KeyFile {
    dir: TempDir,
    path: String,
}

impl KeyFile {
    pub(super) fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = format!("{}/backup.key", dir.path().display());
        assert_eq!(run(&["backup-key", &path]).0, 0);
        Self { dir, path }
    }

    pub(super) fn add(&self) {
        assert_eq!(run(&["backup-key", "--add", &self.path]).0, 0);
    }

    pub(super) fn text(&self) -> String {
        fs::read_to_string(&self.path).unwrap()
    }

    pub(super) fn flag(&self) -> (&str, &str) {
        ("backup-key-file", &self.path)
    }

    pub(super) fn run(&self, arguments: &[&str]) -> (i32, String, String) {
        run(&[arguments, &["--backup-key-file", &self.path]].concat())
    }

    fn beside(&self, name: &str) -> String {
        format!("{}/{name}", self.dir.path().display())
    }
}

/// Returns the objects that do not expire while they are read.
async fn objects(url: &str) -> Vec<Bytes> {
    let bucket = bucket::open(&BackupUrl::parse(url).unwrap(), None).unwrap();
    let mut objects = Vec::new();
    for series in bucket.directories().await.unwrap() {
        for dir in ["log", "parts", "snapshots", "checks"].map(|kind| format!("{series}/{kind}")) {
            for object in bucket.list(dir.clone(), "0".to_owned()).await.unwrap() {
                objects.extend(bucket.get(format!("{dir}/{}", object.name)).await);
            }
        }
    }
    // A kill can leave an empty temporary file.
    objects.retain(|object| !object.is_empty());
    assert!(!objects.is_empty());
    objects
}

fn is_unreadable(data: &[u8]) -> bool {
    data.starts_with(b"age-encryption.org/v1") && !data.windows(6).any(|window| window == b"Secret")
}

pub(super) async fn assert_unreadable(url: &str) {
    assert!(objects(url).await.iter().all(|object| is_unreadable(object)));
}

/// Has the program `age` decrypt an object and a backup file.
pub(super) async fn assert_age_decrypts(url: &str, key_file: &KeyFile) {
    let [object, file, plain] = ["object", "backup.db", "plain.db"].map(|name| key_file.beside(name));
    fs::write(&object, &objects(url).await[0]).unwrap();
    let cluster = Cluster::start(1).await;
    assert_eq!(key_file.run(&["backup", &file, "--endpoints", &cluster.nodes[0].endpoint()]).0, 0);
    for encrypted in [object, file] {
        let decrypted =
            Command::new("age").args(["-d", "-i", &key_file.path, "-o", &plain, &encrypted]).status();
        assert!(decrypted.unwrap().success());
    }
    assert_eq!(run(&["verify", &plain]).0, 0);
}

#[tokio::test]
async fn every_command_reads_encrypted_backups_and_names_a_missing_or_wrong_key() {
    let [right, wrong] = [(); 2].map(|()| KeyFile::new());
    assert_eq!(run(&["backup-key", &right.path]).0, 3, "a key is never overwritten");
    let [url, file, etcd_file] =
        [url_of(&right.dir.path().join("all")), right.beside("a.db"), right.beside("b.db")];
    let cluster = start(1, &url, &[right.flag()]).await;
    let endpoint = cluster.nodes[0].endpoint();
    backed_up(&cluster.nodes[0], "k", "Secret").await;
    for (file, format) in [(&file, "lograft"), (&etcd_file, "etcd")] {
        assert_eq!(right.run(&["backup", file, "--format", format, "--endpoints", &endpoint]).0, 0);
        assert!(is_unreadable(&fs::read(file).unwrap()));
        assert_eq!(right.run(&["verify", file]).0, 0);
    }

    for (source, dir) in [(&url, right.beside("d1")), (&file, right.beside("d2"))] {
        let commands: [&[&str]; 3] = [
            &["verify", source],
            &["import", source, "--endpoints", &endpoint],
            &["restore", source, "--data-dir", &dir],
        ];
        for command in commands {
            for ((code, _, errors), expected) in
                [(run(command), "key is missing"), (wrong.run(command), "wrong key")]
            {
                assert!(
                    code == 3 && errors.contains(expected) && !errors.contains("corrupt"),
                    "{command:?}: {errors}"
                );
            }
            assert_eq!(right.run(command).0, 0, "{command:?}");
        }
    }

    let whole = fs::read(&file).unwrap();
    fs::write(&file, &whole[..whole.len() - 1]).unwrap();
    assert!(right.run(&["verify", &file]).2.contains("corrupt or truncated"));
    assert!(!format!("{:?}", backup_status(&cluster.nodes[0]).await).contains("AGE-SECRET"));
    assert!(cluster.nodes[0].logged("AGE-SECRET").is_empty());
}

#[tokio::test]
async fn plaintext_expires_once_there_is_a_key_and_never_follows_it() {
    let key_file = KeyFile::new();
    let url = &url_of(&key_file.dir.path().join("all"));
    let mut cluster = start(1, url, &[("backup-retention", "2s")]).await;
    let node = &mut cluster.nodes[0];
    backed_up(node, "k", "Secret").await;
    node.terminate();
    let mut with_key = Command::new(lograft_harness::process::program());
    with_key.args(node.arguments()).env("LOGRAFT_BACKUP_KEY_FILE", &key_file.path);
    node.start_as(with_key);
    until("the plaintext has expired", async || {
        objects(url).await.iter().all(|object| is_unreadable(object))
    })
    .await;

    node.terminate();
    node.start();
    node.eventually_sets("k", "Secret too").await;
    until("the key is missed", async || backup_status(node).await.error.contains("key is missing")).await;
    node.terminate();
    assert_unreadable(url).await;
}

#[tokio::test]
async fn a_leader_without_the_key_of_the_others_begins_no_series() {
    let key_file = KeyFile::new();
    let dir = key_file.dir.path().join("all");
    // The target is unusable until the right member leads.
    fs::write(&dir, "").unwrap();
    let mut cluster = Cluster::new(2);
    cluster.nodes[1].add_flags(&[key_file.flag()]);
    for node in &mut cluster.nodes {
        node.add_flags(&[("backup-url", &url_of(&dir))]);
        node.start();
    }
    let [keyless, other] = &cluster.nodes[..] else { unreachable!() };
    until("n1 leads", async || run(&["move-leader", "n1", "--endpoints", &keyless.endpoint()]).0 == 0).await;
    until("n2 has stopped uploading", async || !backup_status(other).await.uploading).await;
    fs::remove_file(&dir).unwrap();
    until("the key is missed", async || backup_status(keyless).await.error.contains("other members")).await;
    assert!(!dir.exists());
}

#[tokio::test]
async fn with_a_key_no_command_reads_plaintext_unless_it_is_accepted() {
    let key_file = KeyFile::new();
    let url = url_of(&key_file.dir.path().join("all"));
    let file = key_file.beside("plain.db");
    let mut cluster = start(1, &url, &[]).await;
    let node = &mut cluster.nodes[0];
    let endpoint = node.endpoint();
    backed_up(node, "k", "v").await;
    assert_eq!(run(&["backup", &file, "--endpoints", &endpoint]).0, 0);

    for (source, dir) in [(&url, key_file.beside("d1")), (&file, key_file.beside("d2"))] {
        let commands: [&[&str]; 3] = [
            &["verify", source],
            &["import", source, "--endpoints", &endpoint],
            &["restore", source, "--data-dir", &dir],
        ];
        for command in commands {
            let (code, _, errors) = key_file.run(command);
            assert!(code == 3 && errors.contains("--accept-plaintext"), "{command:?}: {errors}");
            assert_eq!(key_file.run(&[command, &["--accept-plaintext"]].concat()).0, 0, "{command:?}");
        }
    }

    // What a node with the key reports as backed up needs no plaintext.
    node.terminate();
    node.add_flags(&[key_file.flag()]);
    node.start();
    node.eventually_sets("k", "v").await;
    let revision = backed_up(node, "k", "Secret").await;
    node.kill();
    let keys = Keys::parse(&key_file.text()).unwrap();
    assert_eq!(replayed_from(&url, "", &keys, Goal::Latest).await.revision().get(), revision);
}
