//! What each command does with locks, registrations and keys with a TTL.

use lograft_client::{Entry, Ttl};
use lograft_harness::{TIMEOUT, until};

use super::commands::{Shell, assert_contains};

const ERROR: i32 = 1;
const INVALID_INPUT: i32 = 3;
const NO_SUCH_KEY: i32 = 4;

/// What a command does with the three leased keys in its range.
#[derive(Clone, Copy, Debug)]
enum Treatment {
    /// It prints their names.
    Shows,
    /// It leaves them as they are, makes no copy, and says this.
    Skips(&'static str),
    /// It copies the key with a TTL, and names the others.
    Copies,
    /// It moves the key with a TTL, and names the others.
    Moves,
    /// It changes nothing at all, and exits with this code.
    Refuses(i32),
    Deletes,
}

/// `$A` has a setting and the leased keys, `$B` has permanent keys with the same names, and `$C` has none. `$BEFORE` is a
/// revision before all of them.
const COMMANDS: &[(&str, Treatment)] = &[
    ("lograft get $A --prefix", Treatment::Shows),
    ("lograft ls $A", Treatment::Shows),
    ("lograft watch $A --prefix --initial --once", Treatment::Shows),
    ("lograft watch $A --prefix --mirror --once -- cat", Treatment::Shows),
    ("lograft history --prefix $A", Treatment::Shows),
    ("lograft diff --prefix $A --from $BEFORE", Treatment::Shows),
    ("lograft del --prefix $A --dry-run", Treatment::Shows),
    ("lograft del --prefix $A --dry-run -w json", Treatment::Skips(r#""undoable":false"#)),
    ("lograft del --prefix $A --yes", Treatment::Deletes),
    ("lograft export $A | sed s,$A,$C, | lograft import -", Treatment::Copies),
    ("lograft cp $A $C --prefix", Treatment::Copies),
    ("lograft mv $A $C --prefix", Treatment::Moves),
    (
        "lograft export $A --format yaml --skip-ttl | lograft import - --format yaml --prefix $C",
        Treatment::Skips("/a/token: it has a TTL"),
    ),
    ("lograft cp $A $C --prefix --dry-run", Treatment::Skips("/c/token")),
    (
        "lograft set ${C}limit 1 && lograft cp $C $A --prefix --delete",
        Treatment::Skips("/a/token: it has a lease"),
    ),
    (
        "echo 'limit: 1' | lograft import - --format yaml --prefix $A --prune",
        Treatment::Skips("/a/token: it has a lease"),
    ),
    ("lograft undo --prefix $A --from $BEFORE --yes", Treatment::Skips("/a/token (has or had a lease)")),
    ("lograft export $A --format json", Treatment::Refuses(INVALID_INPUT)),
    ("lograft export $A --format yaml", Treatment::Refuses(INVALID_INPUT)),
    ("lograft export ${A}host", Treatment::Refuses(INVALID_INPUT)),
    ("lograft cp ${A}host ${C}host", Treatment::Refuses(INVALID_INPUT)),
    ("lograft mv ${A}host ${C}host", Treatment::Refuses(INVALID_INPUT)),
    ("lograft cp $B $A --prefix", Treatment::Refuses(INVALID_INPUT)),
    ("lograft cp $B $A --prefix --dry-run", Treatment::Refuses(INVALID_INPUT)),
    ("lograft mv $B $A --prefix", Treatment::Refuses(INVALID_INPUT)),
    ("lograft mv ${B}host ${A}host", Treatment::Refuses(INVALID_INPUT)),
    (
        "echo '{host: x, limit: 1}' | lograft import - --format yaml --prefix $A",
        Treatment::Refuses(INVALID_INPUT),
    ),
    (
        "lograft backup $BEFORE.db && lograft import $BEFORE.db --prefix ${A}host",
        Treatment::Refuses(INVALID_INPUT),
    ),
    ("lograft undo ${A}token --yes", Treatment::Refuses(ERROR)),
    ("lograft undo --revision $((BEFORE + 1)) --yes", Treatment::Refuses(ERROR)),
];

#[tokio::test]
async fn no_tool_takes_a_key_from_its_holder_or_makes_it_permanent() {
    let shell = Shell::start().await;
    let client = &shell.client;
    for (number, &(command, treatment)) in COMMANDS.iter().enumerate() {
        let [a, b, c] = ["a", "b", "c"].map(|name| format!("{number}/{name}/"));
        let before = client.set("mark", "").await.expect("a write");
        client.set(format!("{a}token"), "secret").ttl(10 * TIMEOUT).await.expect("a write");
        let _lock = client.lock(format!("{a}job")).ttl(10 * TIMEOUT).await.expect("a lock");
        let _registration = client.register(format!("{a}host"), "up").ttl(10 * TIMEOUT).await.expect("a key");
        let leased = client.list(&a).await.expect("a list");
        for name in leased.iter().map(|entry| &entry.key_text().expect("text")[a.len()..]).chain(["limit"]) {
            client.set(format!("{b}{name}"), "other").await.expect("a write");
        }
        let last = client.set(format!("{a}limit"), "10").await.expect("a write");

        let code = if let Treatment::Refuses(code) = treatment { code } else { 0 };
        let (output, errors) =
            shell.exits(code, &format!("A={a} B={b} C={c} BEFORE={before}; {command}")).await;

        let all = client.list(format!("{number}/")).await.expect("a list");
        let kept = leased.iter().filter(|entry| all.contains(entry)).count();
        let expected = match treatment {
            Treatment::Deletes => 0,
            Treatment::Moves => 2,
            _ => 3,
        };
        assert_eq!(kept, expected, "{command}");
        let is_copy =
            |entry: &&Entry| entry.key().starts_with(c.as_bytes()) && !entry.key().ends_with(b"limit");
        let copies = usize::from(matches!(treatment, Treatment::Copies | Treatment::Moves));
        assert_eq!(all.iter().filter(is_copy).count(), copies, "{command}");
        match treatment {
            Treatment::Shows => {
                leased.iter().for_each(|entry| assert_contains(&output, &[entry.key_text().expect("text")]))
            }
            Treatment::Skips(message) => assert_contains(&(output + &errors), &[message]),
            Treatment::Copies | Treatment::Moves => {
                assert!(matches!(client.ttl(format!("{c}token")).await, Ok(Ttl::Left(_))), "{command}");
                assert_contains(&errors, &[&format!("leaving out {a}host"), &format!("leaving out {a}job/")]);
            }
            Treatment::Refuses(_) => {
                assert!(all.len() == 8 && all.iter().all(|entry| entry.revision() <= last), "{command}");
            }
            Treatment::Deletes => assert_contains(&(output + &errors), &["4\n", "cannot be brought back"]),
        }
    }
}

#[tokio::test]
async fn an_undo_of_one_leased_key_reverts_it_or_fails() {
    let shell = Shell::start().await;
    shell.ok("lograft set k 10 && lograft set k 20 --ttl 1h && lograft undo k --yes").await;
    assert_eq!((&*shell.value("k").await, &*shell.ok("lograft ttl k").await), ("10", "none\n"));

    shell.ok("lograft set k 20 --ttl 1h && lograft del k").await;
    assert_contains(&shell.exits(ERROR, "lograft undo k --yes").await.1, &["earlier TTL or lease has ended"]);
}

#[tokio::test]
async fn an_undo_that_cannot_bring_back_a_key_with_a_ttl_reverts_the_rest_and_fails() {
    let shell = Shell::start().await;
    shell.ok("lograft set a/key v --ttl 1h && lograft set a/limit 10 && lograft del --prefix a/ --yes").await;
    let (output, errors) = shell.exits(ERROR, "lograft undo --revision 4 --yes").await;
    assert_contains(
        &(output + &errors),
        &["a/key (its earlier deadline is unknown)", "could not restore 1 key"],
    );
    assert_eq!(shell.value("a/limit").await, "10");
}

#[tokio::test]
async fn ttl_shows_any_key_and_renews_only_one_with_its_own() {
    let shell = Shell::start().await;
    shell.ok("lograft set own v --ttl 1h && lograft set permanent v").await;
    shell.ok("lograft set leased v --lease $(lograft lease grant 1h)").await;
    for line in ["own", "own --renew", "leased"] {
        let left_ms: u64 = shell.ok(&format!("lograft ttl {line}")).await.trim().parse().expect("a number");
        assert!((3_000_000..=3_600_000).contains(&left_ms), "{line}: {left_ms}");
    }
    assert_contains(&shell.exits(ERROR, "lograft ttl permanent --renew").await.1, &["is permanent"]);
    assert_contains(&shell.exits(ERROR, "lograft ttl leased --renew").await.1, &["granted lease"]);
    shell.exits(NO_SUCH_KEY, "lograft ttl missing").await;
    shell.exits(NO_SUCH_KEY, "lograft ttl missing --renew").await;
}

#[tokio::test]
async fn the_history_and_a_watch_say_why_a_key_is_gone() {
    let shell = Shell::start().await;
    for (key, script, action, cause) in [
        ("a", "lograft set a v --ttl 1h && lograft del a", "delete", "deleted"),
        ("b", "lograft set b v --ttl 1ms", "expire", "expired"),
        ("c", "lograft register c v --drain 0s -- true", "revoke", "revoked"),
    ] {
        shell.ok(script).await;
        until("the key is gone", async || shell.client.get(key).await == Ok(None)).await;
        assert_contains(&shell.ok(&format!("lograft history {key} --limit 1")).await, &[action]);
        let change = &shell.json(&format!("lograft history {key} --limit 1")).await["changes"][0];
        assert_eq!(change["cause"], cause.to_uppercase());
        let watch = format!(
            "lograft watch {key} --from {} --once -- printenv LOGRAFT_WATCH_CAUSE",
            change["revision"]
        );
        assert_eq!(shell.ok(&watch).await.trim(), cause);
    }
}
