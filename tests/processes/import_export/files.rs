//! Files as people save and name them, and files that are too large.

use super::*;

fn utf16(text: &str) -> Vec<u8> {
    text.encode_utf16().flat_map(u16::to_le_bytes).collect()
}

impl Store {
    fn save(&self, name: &str, contents: impl AsRef<[u8]>) {
        fs::write(self.dir.path().join(name), contents).expect("a file");
    }

    /// Imports a file into the empty folder `app/`, and returns the keys and the warnings.
    async fn imported(&self, name: &str, contents: impl AsRef<[u8]>) -> (Pairs, String) {
        self.reset(&Pairs::new()).await;
        self.save(name, contents);
        let (code, _, errors) = finish(self.spawn(&format!("import {name} --prefix app/"), ""));
        assert_eq!(code, 0, "{name}: {errors}");
        (self.pairs("").await, errors)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_recorded_examples_give_their_keys() {
    let store = Store::start(&[]).await;
    let examples: Vec<Value> = serde_json::from_str(include_str!("../../fixtures/imports.json")).unwrap();
    for example in examples {
        let text = example["text"].as_str().unwrap();
        let bytes = match example["encoding"].as_str() {
            None => text.into(),
            Some("utf-16le") => utf16(text),
            Some("utf-16be") => text.encode_utf16().flat_map(u16::to_be_bytes).collect(),
            Some(_) => text.chars().map(|letter| u8::try_from(letter).expect("Latin-1")).collect(),
        };
        let (code, _, errors) = finish(store.spawn("import -", bytes));

        let keys = example["keys"].as_object();
        assert_eq!(code, if keys.is_some() { 0 } else { INVALID_INPUT }, "{example}: {errors}");
        let expected: Vec<_> =
            keys.into_iter().flatten().map(|(key, value)| (&**key, value.as_str().unwrap())).collect();
        assert_eq!(store.pairs("").await, pairs(&expected), "{example}");
        for (key, _) in expected {
            store.client.delete(key).await.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_format_is_read_in_any_encoding_and_with_any_line_break() {
    let store = Store::start(&[]).await;
    let expected = pairs(&[("app/city", "Zürich\nZH"), ("app/port", "80")]);
    for (name, text) in [
        ("a.YAML", "city: |-\n  Zürich\n  ZH\nport: 80\n"),
        ("a.Toml", "city = '''\nZürich\nZH'''\nport = 0x50\n"),
        (".env", "city=\"Zürich\nZH\"\nport=80\n"),
        ("a.properties", "city Zürich\\n\\\n  ZH\nport: 80\n"),
        ("a.json", "{\n\"city\": \"Zürich\\nZH\",\n\"port\": 80\n}\n"),
    ] {
        let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        for bytes in [text.into(), utf16(&windows), windows.into_bytes()] {
            assert_eq!(store.imported(name, bytes).await, (expected.clone(), String::new()), "{name}");
        }
        store.save(name, format!("{text}\0more"));
        store.fails(&format!("import {name} --prefix app/"), "", INVALID_INPUT, "has a NUL");
    }

    store.ok("txn", utf16("\u{feff}\r\nput app/port 81\r\n"));
    assert_eq!(store.pairs("app/port").await, pairs(&[("app/port", "81")]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_file_is_imported_only_with_a_flag() {
    let store = Store::start(&[]).await;
    let production = pairs(&[("app/host", "db.prod")]);
    store.save("base.yaml", "host: localhost\n");
    for name in ["prod.yaml", "prod.json", "prod.env", "prod.toml", "prod.properties", "prod"] {
        for contents in [Vec::new(), "\n".into(), utf16("\u{feff}\r\n")] {
            store.reset(&production).await;
            store.save(name, contents);
            for files in [name.to_owned(), format!("base.yaml {name}"), format!("{name} base.yaml")] {
                store.fails(&format!("import {files} --prefix app/"), "", INVALID_INPUT, "--allow-empty");
            }
            assert_eq!(store.pairs("").await, production);
        }
    }
    store.fails("import - --prefix app/ --prune --allow-empty", "", INVALID_INPUT, "would delete them all");
    store.ok("import base.yaml - --prefix app/ --allow-empty", "");
    assert_eq!(store.pairs("").await, pairs(&[("app/host", "localhost")]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_export_that_is_killed_or_loses_its_cluster_is_not_imported() {
    let mut source = Store::start(&[]).await;
    let target = Store::start(&[]).await;
    // These lines have 4096 bytes, so a pipe is full at the end of one.
    let value = "v".repeat(4096 - r#"{"key":"app/0000","value":""}"#.len() - 1);
    for batch in 0..30 {
        let keys = (0..100).map(|number| format!("app/{batch:02}{number:02}"));
        keys.fold(source.client.txn(), |txn, key| txn.set(key, &value)).await.expect("a write");
    }
    for is_killed in [true, false] {
        let mut export = source.spawn_exactly("export app/ --command-timeout 10s", "");
        let mut stdout = export.stdout.take().expect("a pipe");
        let mut text = vec![0; 8192];
        block_in_place(|| std::io::Read::read_exact(&mut stdout, &mut text)).expect("the export begins");
        if is_killed {
            export.kill().expect("it runs");
        } else {
            source.cluster.nodes[0].kill();
        }
        block_in_place(|| std::io::Read::read_to_end(&mut stdout, &mut text)).expect("the export ends");
        assert!(!export.wait().expect("a child").success());
        target.save("part", text);
        target.fails("import part", "", INVALID_INPUT, "cut off");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn properties_are_read_as_java_does() {
    let store = Store::start(&[]).await;
    let text = r"# see C:\users
! another comment
db.url=jdbc\:mysql\://db\:3306/app
a\ b : Z\u00FCrich \ud83d\ude00 \\ud83d # kept
quoted='x'
empty
last=a,\
     b\";
    let expected = [
        ("app/db.url", "jdbc:mysql://db:3306/app"),
        ("app/a b", r"Zürich 😀 \ud83d # kept"),
        ("app/quoted", "'x'"),
        ("app/empty", ""),
        ("app/last", "a,b"),
    ];
    assert_eq!(store.imported("db.properties.orig", text).await.0, pairs(&expected));

    let import = "import - --format properties --prefix app/";
    store.fails(import, "a=1\nb=C:\\users\n", INVALID_INPUT, r"line 2: \u begins no character");
    store.fails(import, "a=1\na=2\n", INVALID_INPUT, "duplicate key");
    store.fails(import, b"a=Z\xfcrich\n", INVALID_INPUT, "save the text as UTF-8");
    store.fails(import.trim_end_matches('/'), "a=1\n", INVALID_INPUT, "no final slash");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_tables_of_toml_become_folders() {
    let store = Store::start(&[]).await;
    let text =
        "size = 1_000\nday = 2027-01-05\n[db]\npool.max = +1.5\n[[hosts]]\nname = 'a'\nbackup = true\n";
    let expected = [
        ("app/size", "1000"),
        ("app/day", "2027-01-05"),
        ("app/db/pool/max", "1.5"),
        ("app/hosts", r#"[{"name":"a","backup":true}]"#),
    ];
    assert_eq!(store.imported("app.toml", text).await.0, pairs(&expected));

    let (code, _, errors) = finish(store.spawn("import - --format toml", "a = 1\npassword = hunter2\n"));
    assert!(code == INVALID_INPUT && errors.contains("line 2") && !errors.contains("hunter2"), "{errors}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_export_is_recognized_under_any_name_and_other_formats_are_refused() {
    let store = Store::start(&[]).await;
    let flat = pairs(&[("app/A", "a b"), ("app/B", "2")]);
    let nested = pairs(&[("app/db/url", "x://y"), ("app/list", "[1]")]);
    for (format, keys) in
        [("jsonl", &flat), ("json", &flat), ("env", &flat), ("yaml", &nested), ("nested-json", &nested)]
    {
        store.reset(keys).await;
        let export = store.ok(&format!("export app/ --format {format}"), "");
        for name in ["a.yaml", "a.toml", "a.env", "a.properties", "a.ini"] {
            assert_eq!(store.imported(name, &export).await.0, *keys, "{format} as {name}");
        }
    }
    store.ok("backup backup.yaml", "");
    assert!(store.ok("import backup.yaml", "").contains("2 unchanged"));

    for (name, text, message) in [
        ("a.INI", "a=1\n", ".ini files are not supported"),
        ("a.xml.gz", "<a/>\n", ".xml files are not supported"),
        ("a.properties", "a: \"b c\"\n", "may be an export"),
    ] {
        store.save(name, text);
        store.fails(&format!("import {name} --prefix app/"), "", INVALID_INPUT, message);
    }
    store.ok("import a.INI --format env --prefix app/", "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_import_names_the_values_that_yaml_1_1_would_read_differently() {
    let store = Store::start(&[]).await;
    let text = "a: no\nb: OFF\nc: 22:22\nd: 1_000\ne: 2027-01-05\nf: [on]\nx: 'no'\ny: none\nz: 10.0.0.1\n";
    let (_, warnings) = store.imported("a.yaml", text).await;
    let keys =
        warnings.lines().map(|line| line.split_once("app/").unwrap().1.split_once(": YAML 1.1").unwrap().0);
    assert_eq!(keys.collect::<String>(), "abcdef");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_is_refused_at_its_limit_and_jsonl_has_one_only_for_each_line() {
    let store = Store::start(&[]).await;
    let import = "import - --prefix app/ --max-file-bytes 1KiB";
    store.ok(import, numbered("app/", 100, "v"));
    store.fails(import, numbered("app/", 3, "v") + &"x".repeat(2000), INVALID_INPUT, "a line of jsonl");
    store.fails(
        import,
        "# comment\n".repeat(200),
        INVALID_INPUT,
        "the limit for an import; --max-file-bytes",
    );
    store.fails("import /dev/zero", "", INVALID_INPUT, "has a NUL");

    let members: Value = (0..20_000).map(|number| (number.to_string(), 1)).collect();
    let repeated = json!({"x".repeat(200_000): members}).to_string();
    store.fails("import - --prefix app/", repeated, INVALID_INPUT, "the keys of a nested file");
}
