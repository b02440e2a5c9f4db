//! Reading and merging files, which needs no store. The tests with a node are in the `lograft` crate.

use lograft_proto::v1;

use super::*;

/// The records, then each name that must be absent, then the notices; or else the error.
fn import(
    options: ImportOptions,
    cluster: &Cluster,
    files: &[(&str, impl AsRef<[u8]>)],
) -> Result<String, String> {
    let prefix = options.prefix.clone().unwrap_or_else(|| b"app/".to_vec());
    let mut import = Import::new(ImportOptions { prefix: Some(prefix.clone()), ..options }, files.len())?;
    let mut notices = Notices::default();
    for (name, text) in files {
        import.add_file(name, &mut text.as_ref(), &mut notices)?;
    }
    let contents = import.merge(cluster, &mut notices)?.contents;

    let name = |key: &[u8]| key[prefix.len()..].escape_ascii().to_string();
    let records = contents.records.iter().map(|(key, record)| {
        format!("{}={}<{}>", name(key), String::from_utf8_lossy(&record.value), record.value_type.to_field())
    });
    let absent = contents.absent.keys().map(|key| format!("-{}", name(key)));
    let notices = notices.take().into_iter().map(|notice| format!("| {}", notice.message));
    Ok(records.chain(absent).chain(notices).collect::<Vec<_>>().join(" "))
}

fn current() -> Cluster {
    Cluster { schemas: Vec::new(), has_types: true }
}

fn read(files: &[(&str, &str)]) -> Result<String, String> {
    import(ImportOptions::default(), &current(), files)
}

#[track_caller]
fn assert_refused(result: Result<String, String>, parts: &[&str]) {
    assert!(result.as_ref().is_err_and(|why| parts.iter().all(|part| why.contains(part))), "{result:?}");
}

fn documents(numbers: &[usize]) -> ImportOptions {
    let documents = numbers.iter().map(|number| (*number).try_into().unwrap()).collect();
    ImportOptions { documents, ..ImportOptions::default() }
}

#[test]
fn a_known_extension_decides_the_format() {
    assert_eq!(read(&[("a.properties", "k='v'\n")]).unwrap(), "k='v'<>");
    assert_eq!(read(&[("a.env", "k='v'\n")]).unwrap(), "k=v<>");
    assert_eq!(read(&[("a.toml.orig", "[db]\nk='v'\n")]).unwrap(), "db/k=v<text>");
    assert_refused(read(&[("a.ini", "k=v\n")]), &["not supported"]);
    let env = ImportOptions { format: Some(Format::Env), ..ImportOptions::default() };
    assert_eq!(import(env, &current(), &[("a.ini", "k=v\n")]).unwrap(), "k=v<>");
}

#[test]
fn a_file_may_have_a_byte_order_mark_but_no_nul() {
    let utf16: Vec<u8> = "\u{feff}k: v\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
    for bytes in ["\u{feff}k: v\n".as_bytes(), &utf16] {
        assert_eq!(import(ImportOptions::default(), &current(), &[("a.yaml", bytes)]).unwrap(), "k=v<text>");
    }
    assert_refused(read(&[("a.properties", "k=\0\n")]), &["NUL"]);
}

#[test]
fn the_size_limit_applies_to_a_whole_file_but_to_each_line_of_jsonl() {
    let options = || ImportOptions { max_file_bytes: Some(1024), ..ImportOptions::default() };
    let env: String = (0..500).map(|number| format!("K{number}=v\n")).collect();
    assert_refused(import(options(), &current(), &[("a.env", env)]), &["--max-file-bytes"]);
    let jsonl: String =
        (0..500).map(|number| format!("{{\"key\":\"app/{number}\",\"value\":\"v\"}}\n")).collect();
    assert_eq!(import(options(), &current(), &[("a.jsonl", jsonl)]).unwrap().matches("=v").count(), 500);
}

#[test]
fn only_what_yaml_versions_read_differently_causes_a_warning() {
    let exact = "a: '8080'\nb: 1.10\nc/d: 0\ne: null\nf: [0x10, .5]\n'': 007\n";
    let records = "=007<number> a=8080<text> b=1.10<number> c/d=0<number:n> e=<null> f=[16,0.5]<json>";
    assert_eq!(read(&[("a.yaml", exact)]).unwrap(), records);
    for (text, warning) in
        [("a: no", "YAML 1.1 reads a boolean"), ("a: 0644", "as decimal"), ("a: [010]", "as decimal")]
    {
        assert!(read(&[("a.yaml", text)]).unwrap().contains(warning), "{text}");
    }
}

#[test]
fn jsonl_has_types_and_a_foreign_one_is_ignored() {
    for (field, expected) in
        [(r#""number?:n""#, "number?:n"), (r#""kv""#, ""), (r#""none""#, ""), ("7", ""), ("{}", "")]
    {
        let line = format!(r#"{{"key":"app/a/b","value":"1","type":{field}}}"#);
        assert_eq!(read(&[("a.jsonl", &line)]).unwrap(), format!("a/b=1<{expected}>"));
    }
}

#[test]
fn a_json_file_is_nested_unless_its_names_may_be_whole_keys() {
    let prune = || ImportOptions { prune: true, ..ImportOptions::default() };
    for (text, expected) in [
        (r#"{"a": "1"}"#, "a=1<text>"),
        (r#"{"key": "k"}"#, "key=k<text>"),
        (r#"{"a": 1, "b/c": "1"}"#, "a=1<number> b/c=1<text:n>"),
        (r#"{"app/a": 1}"#, "a=1<>"),
    ] {
        assert_eq!(import(prune(), &current(), &[("a.json", text)]).unwrap(), expected);
    }
    for export in [r#"{"other/a": "1"}"#, r#"{"a": "1", "other/a": "1"}"#] {
        assert_refused(read(&[("a.json", export)]), &["--format nested-json"]);
    }
}

#[test]
fn comments_in_json_are_read_or_named() {
    for text in [
        "// a\n{\"url\": \"a//b#\\\"/*\"}",
        "{\"url\": \"a//b#\\\"/*\"}\n// a",
        "/* ä\n\" */ {\n # b\n \"url\": /**/ \"a//b#\\\"/*\" // c\n}",
    ] {
        for name in ["a.json", "a.jsonc", "stdin"] {
            assert_eq!(read(&[(name, text)]).unwrap(), "url=a//b#\"/*<text>", "{text}");
        }
    }
    assert_refused(read(&[("a.json", "/* a\n*/ {\n\"b\" 1}")]), &["line 3"]);
    assert_refused(read(&[("a.json", "{\n/* a\n\"b\": 1}")]), &["line 2", "comment"]);
    assert_eq!(read(&[("stdin", "# a\n{b: 1}")]).unwrap(), "b=1<number>");
}

#[test]
fn documents_must_be_selected_and_are_merged_in_the_given_order() {
    let yaml = ("a.yaml", "a: x\nb: x\n---\nspring.config.activate.on-profile: dev\n---\nb: z\n");
    let properties =
        ("a.properties", "#---\na=x\nb=x\n#---\nspring.config.activate.on-profile=dev\n!--- \nb=z\n#----\n");
    for (file, kind) in [(yaml, "text"), (properties, "")] {
        assert_refused(read(&[file]), &["several documents", "2 (line ", "profile dev"]);
        assert_eq!(
            import(documents(&[1, 3]), &current(), &[file]).unwrap(),
            format!("a=x<{kind}> b=z<{kind}>")
        );
        assert_eq!(
            import(documents(&[3, 1]), &current(), &[file]).unwrap(),
            format!("a=x<{kind}> b=x<{kind}>")
        );
        assert_refused(import(documents(&[1, 4]), &current(), &[file]), &["no document 4"]);
        assert_refused(import(documents(&[1, 1]), &current(), &[file]), &["twice"]);
    }
}

#[test]
fn a_later_file_merges_mappings_and_replaces_anything_else() {
    for (base, later, merged) in [
        ("db: {a: 1, b: 1}", "db: {b: 2}", "db/a=1<number> db/b=2<number>"),
        ("db: {a: 1}", "db: {}", "db/a=1<number>"),
        ("db: {a: 1}", "db: 2", "db=2<number>"),
        ("db: 1", "db: {a: 2}", "db/a=2<number>"),
        ("db: [1, 1]", "db: [2]", "db/0=2<number:l>"),
        ("db: {a: 1}\nx: 1", "db: null", "x=1<number> -db"),
        ("db: null", "db: {a: 1}", "db/a=1<number>"),
        ("db: 1", "db:", "db=<null>"),
    ] {
        let options = ImportOptions { indexed_lists: true, ..ImportOptions::default() };
        let imported = import(options, &current(), &[("a.yaml", base), ("b.yaml", later)]).unwrap();
        assert_eq!(imported.split(" | ").next(), Some(merged));
    }
    assert_refused(
        read(&[("a.yaml", "db: {a: 1}"), ("b.yaml", "x: 1\ndb:")]),
        &["b.yaml, line 2: app/db", "a.yaml"],
    );
}

#[test]
fn a_later_file_must_spell_a_name_as_the_earlier_ones_do() {
    let base = ("a.yaml", "db: {host: a, pool: {size: 1}}\norigins: [a]");
    for (name, text, new, old) in [
        ("b.properties", "db.host=b", "app/db.host", "app/db/host"),
        ("b.yaml", "db.pool: {max: 2}", "app/db.pool/max", "app/db/pool/size"),
        ("b.json", r#"{"Db:Host": "b"}"#, "app/Db:Host", "app/db/host"),
        ("b.yaml", "DB: {port: 1}", "app/DB/port", "app/db/host"),
        ("b.env", "DB__HOST=b", "app/DB__HOST", "app/db/host"),
        ("b.properties", "origins[0]=b", "app/origins[0]", "app/origins "),
    ] {
        assert_refused(read(&[base, (name, text)]), &[name, "a.yaml", new, old]);
    }
    for (base, later) in [
        (("a.properties", "log.level=a"), ("b.properties", "log.level.root=b")),
        (("a.env", "PROXY=a"), ("b.env", "PROXY=b\nproxy=b")),
        (("a.env", "PROXY=a\nproxy=a"), ("b.env", "proxy=b")),
        (base, ("b.jsonl", r#"{"key":"app/DB/host","value":"b"}"#)),
    ] {
        read(&[base, later]).unwrap();
    }
}

#[test]
fn a_later_file_replaces_a_whole_list_of_properties() {
    for (base, later, merged) in [
        ("o[0]=a\no[1]=b\nother[1]=c", "o[0]=x", "o[0]=x<> other[1]=c<>"),
        ("o[0].host=a\no[0].port=1", "o[0].host=x", "o[0].host=x<>"),
        ("o=a,b", "o[0]=x", "o[0]=x<>"),
        ("o[0]=a\no[1]=b", "o=x", "o=x<>"),
        ("o[a]=1\no[b]=1", "o[a]=2", "o[a]=2<> o[b]=1<>"),
    ] {
        assert_eq!(read(&[("a.properties", base), ("b.properties", later)]).unwrap(), merged);
    }
}

fn with_schema(has_types: bool) -> Cluster {
    let json = r#"{"properties": {"named": {"type": ["integer", "null"]}, "port": {"type": "integer"},
                   "db": {"type": "object"}}}"#;
    let schema = v1::Schema { prefix: "app/".into(), json: json.into(), overrides: "canary/".into() };
    Cluster { schemas: vec![schema], has_types }
}

#[test]
fn a_schema_decides_whether_a_null_is_stored() {
    for (prefix, text, is_stored) in [
        ("app/", "named: null", true),
        ("app/", "silent: null", true),
        ("app/", "port: null", false),
        ("app/", "db: null", false),
        ("canary/a/", "port: null", false),
        ("canary/a/", "db: null", true),
    ] {
        let options = ImportOptions { prefix: Some(prefix.into()), ..ImportOptions::default() };
        let imported = import(options, &with_schema(true), &[("a.yaml", text)]).unwrap();
        let name = text.trim_end_matches(": null");
        assert!(
            imported.contains(&format!("-{name}")) && imported.contains("<null>") == is_stored,
            "{imported}"
        );
    }
    let canary = ImportOptions { prefix: Some("canary/a/".into()), ..ImportOptions::default() };
    assert_refused(import(canary, &with_schema(true), &[("a.yaml", "db:")]), &["canary/a/db has no value"]);
}

#[test]
fn a_cluster_without_types_gets_plain_writes_and_a_warning() {
    let old = |cluster: &Cluster, text: &str| import(ImportOptions::default(), cluster, &[("a.yaml", text)]);
    let imported = old(&with_schema(false), "named: null\nport: 1").unwrap();
    assert!(
        imported.starts_with("port=1<> -named |") && imported.contains("types are not kept"),
        "{imported}"
    );
    let imported = old(&Cluster::default(), "a: null").unwrap();
    assert!(imported.starts_with("a=<> |") && imported.contains("stored as an empty value"), "{imported}");
    for text in ["'': 1", "a: {'': {b: 1}}"] {
        assert_refused(old(&Cluster::default(), text), &["a name is empty"]);
    }
    old(&Cluster::default(), "a//b: 1").unwrap();
}

#[test]
fn the_memory_for_aliases_is_known_before_they_are_expanded() {
    let mut text = "a0: &a0 [x]\n".to_owned();
    for level in 1..30 {
        text += &format!("a{level}: &a{level} [{}]\n", format!("*a{},", level - 1).repeat(9));
    }
    let reserve = |bytes| if bytes < 1 << 20 { Ok(()) } else { Err(()) };
    assert_eq!(reserve_for_reading("a.yaml", text.as_bytes(), None, reserve), Err(()));
    assert_eq!(reserve_for_reading("a.yaml", b"a: &a [x]\nb: *a", None, reserve), Ok(()));
}

#[test]
fn a_name_that_only_begins_like_an_index_replaces_nothing() {
    let files = [("a.yaml", "{'[0-9]+': a, 'v[1]x': b}"), ("b.yaml", "{'[1-5]x': c, 'v[2]y': d}")];
    assert_eq!(read(&files).unwrap(), "[0-9]+=a<text> [1-5]x=c<text> v[1]x=b<text> v[2]y=d<text>");
}

#[test]
fn a_long_prefix_counts_for_each_name() {
    let prefix = Some([&[b'p'; 99][..], b"/"].concat());
    let options = ImportOptions { prefix, max_file_bytes: Some(250), ..ImportOptions::default() };
    for name in ["a.env", "a.properties"] {
        assert_refused(import(options.clone(), &current(), &[(name, "A=1\nB=2\nC=3\n")]), &["together"]);
    }
}
