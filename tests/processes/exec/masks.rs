//! What people see of a change of settings: masks for secrets, and its author in a watch.

use lograft_client::{Client, Options, RawClient, v1};
use serde_json::Value;

use super::Lab;

const SCHEMA: &str = r#"{"properties": {
    "limit": {"type": "integer", "description": "Requests per second.", "default": 5},
    "password": {"type": "string", "writeOnly": true, "default": "**********"},
    "servers": {"items": {"properties": {"token": {"writeOnly": true}}}},
    "hosts": {"additionalProperties": {"properties": {"key": {"writeOnly": true}}}}}}"#;

fn settings(limit: u32, secret: &str) -> String {
    format!(
        "{{limit: {limit}, password: {secret}, servers: [{{token: {secret}}}], hosts: {{a/b: {{key: {secret}}}}}}}"
    )
}

impl Lab {
    async fn with_secrets() -> Self {
        let lab = Self::start(1).await;
        lab.write("schema.json", SCHEMA);
        lab.output("schema set app/ schema.json --overrides canary/").await;
        lab.import("app/", &settings(4710, "horse-1")).await;
        lab
    }

    fn client_with(&self, token: String) -> RawClient {
        RawClient::new(&Options {
            endpoints: self.cluster.endpoints(),
            token: Some(token),
            ..Options::default()
        })
        .unwrap()
    }

    /// Checks that a command prints `shown` in every format, and a secret only with `--reveal`.
    async fn masks(&self, line: &str, shown: &str) {
        for format in ["simple", "table", "json"] {
            let (code, output, errors) = self.run(&format!("{line} -w {format}")).await;
            assert_eq!(code, 0, "{line}: {errors}");
            assert!(output.contains(shown), "{line}: {output}");
            assert!(!output.contains("horse") && !errors.contains("horse"), "{line}: {output}{errors}");
            assert!(
                output.contains(if format == "json" { "value_masked" } else { "--reveal" }),
                "{line}: {output}"
            );
        }
        assert!(self.output(&format!("{line} --reveal")).await.contains("horse"), "{line}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn previews_diffs_and_the_history_mask_secrets_and_reads_deliver_them() {
    let lab = Lab::with_secrets().await;
    lab.import("staging/", &settings(4712, "horse-3")).await;
    lab.write("next.yaml", &settings(4711, "horse-2"));
    lab.masks("import next.yaml --prefix app/ --dry-run --diff", "4711").await;
    lab.masks("import next.yaml --prefix canary/a/ --dry-run --diff", "4711").await;
    lab.masks("import next.yaml --prefix staging/ --schema schema.json --dry-run --diff", "4711").await;
    lab.write("open.json", r#"{"properties": {"limit": {}}}"#);
    lab.masks("import next.yaml --prefix app/ --schema open.json --dry-run --diff", "4711").await;
    for line in ["diff app/ staging/", "diff staging/ app/", "mv staging/ app/ --prefix --dry-run --diff"] {
        lab.masks(line, "4712").await;
    }
    lab.masks("cp app/password staging/password --dry-run --diff", "staging/password").await;

    let first = lab.client.set("canary/a/password", "horse-4").await.unwrap();
    lab.output("import next.yaml --prefix app/").await;
    for line in
        ["history --prefix app/ --diff", "history --prefix app/ --values", &format!("diff --from {first}")]
    {
        lab.masks(line, "4711").await;
    }
    lab.masks("history --prefix canary/ --values", "canary/a/password").await;
    let json: Value = lab.output("history app/password --diff --limit 1 -w json").await.parse().unwrap();
    for side in ["before", "after"] {
        assert_eq!(json["changes"][0][side].get("value"), None, "{json}");
    }

    for line in ["get app/password", "export --prefix app/", "exec --prefix app/ -- printenv PASSWORD"] {
        assert!(lab.output(line).await.contains("horse-2"), "{line}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_preview_of_a_backup_masks_its_secrets_even_if_its_schema_stays_behind() {
    let lab = Lab::with_secrets().await;
    lab.import("canary/a/", "{limit: 4711, password: horse-2}").await;
    lab.output("backup monday.db").await;
    lab.output("schema del app/").await;
    for prefix in ["app/", "canary/"] {
        lab.client.delete_prefix(prefix).await.unwrap();
    }
    lab.masks("import monday.db --prefix app/hosts/ --dry-run --diff", "app/hosts/a/b/key").await;
    lab.masks("import monday.db --prefix canary/ --dry-run --diff", "4711").await;
    lab.masks("import monday.db --exclude app/servers --dry-run --diff", "4710").await;
    lab.write("open.json", r#"{"properties": {"limit": {}}}"#);
    lab.masks("import monday.db --prefix app/ --schema open.json --dry-run --diff", "4710").await;
    lab.output("schema set app/ open.json").await;
    lab.masks("import monday.db --dry-run --diff", "4710").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_secret_stays_masked_in_the_history_after_it_has_left_the_schema() {
    let lab = Lab::with_secrets().await;
    lab.write("open.json", r#"{"properties": {"limit": {}}}"#);
    lab.write("next.yaml", "limit: 4711");
    lab.client.set("canary/a/password", "horse-2").await.unwrap();
    lab.output("schema set app/ open.json").await;
    let unmarked = lab.client.set("other", "").await.unwrap();
    lab.output("import next.yaml --prefix app/ --prune --yes").await;
    lab.masks("history --prefix app/ --diff", "4711").await;
    lab.masks("history --prefix canary/ --values", "canary/a/password").await;
    lab.masks(&format!("diff --prefix app/ --from {unmarked}"), "4711").await;

    lab.client.set("app/password", "public").await.unwrap();
    assert!(lab.output("history app/password --values --limit 1").await.contains("public"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reader_of_one_folder_learns_only_which_of_its_keys_are_secret() {
    let lab = Lab::with_secrets().await;
    lab.import("canary/a/", "{limit: 4711, password: horse-2}").await;
    let describe = async |client: &RawClient| {
        let keys = ["limit", "password"]
            .map(|name| v1::DescribedKey { key: format!("canary/a/{name}"), ..Default::default() });
        let request =
            v1::DescribeRequest { keys: keys.into(), prefix: "canary/a/".to_owned(), ..Default::default() };
        let response = client.describe(&request).await.unwrap();
        let shown = response.descriptions.iter().map(|found| {
            format!("{} {:?} {:?} {:?}", found.secret, found.description, found.types, found.default_json)
        });
        shown.chain(response.names).collect::<Vec<_>>().join("; ")
    };
    assert_eq!(
        describe(lab.client.raw()).await,
        r#"false "Requests per second." ["integer"] "5"; true "" ["string"] ""; hosts; limit; password; servers"#
    );

    let token = lab.cluster.add_user("canary", "canary/a/").await;
    lab.write("token", &token);
    lab.cluster.enable_auth().await;
    lab.masks("history --prefix canary/a/ --diff --token-file token", "4711").await;
    let client = lab.client_with(token);
    assert_eq!(describe(&client).await, r#"false "" [] ""; true "" [] """#);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_can_ask_who_has_made_a_change_and_why() {
    let lab = Lab::start(1).await;
    let token = lab.cluster.add_user("ann", "app/").await;
    lab.write("token", &token);
    lab.cluster.enable_auth().await;
    let client = Client::from(lab.client_with(token));
    let first = client.with_message("for the $(sale)\n\0now").set("app/limit", "20").await.unwrap();
    client.delete("app/limit").await.unwrap();

    let watch = format!("watch app/limit --from {first} --once --token-file token");
    let show = r#"sh -c 'echo "$LOGRAFT_WATCH_EVENT|$LOGRAFT_WATCH_USER|$LOGRAFT_WATCH_MESSAGE"'"#;
    assert_eq!(
        lab.output(&format!("{watch} -- {show}")).await,
        "SET|ann|for the $(sale)\n now\nDELETE|ann|\n"
    );
    let debounced = lab.output(&format!("{watch} --debounce 10ms -- {show}")).await;
    assert_eq!(debounced, "DELETE|ann|\n");
    let printed = lab.output(&format!("{watch} --authors")).await;
    assert!(printed.starts_with("SET by ann: for the $(sale)\\n"), "{printed}");
    assert!(printed.ends_with("now\napp/limit\n20\nDELETE by ann\napp/limit\n"), "{printed}");
    assert!(!lab.output(&format!("{watch} -w json")).await.contains("ann"));

    let mut watch = client.watch_prefix("app/").resume(first - 1).authors();
    for has_message in [true, false] {
        watch.next().await.unwrap().unwrap();
        assert_eq!(
            (watch.author().user.as_deref(), watch.author().message.is_some()),
            (Some("ann"), has_message)
        );
    }
}
